"""What a pool's member has to do next, from the assignments that it has seen. No I/O and no clock."""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple


class Token(NamedTuple):
    shard: int
    token: int


class Task(NamedTuple):
    grant: Token
    load: bool
    may_decline: bool = False


class Membership:
    """The state of one member id. Once its lease has ended, it only unloads."""

    def __init__(self, lease_end: float) -> None:
        self.lease_end = lease_end
        self.revision = -1
        self.leaving = False
        self.loaded: set[Token] = set()
        # To be sent with heartbeats.
        self.released: set[Token] = set()
        self.declined: set[Token] = set()
        self._ended = False
        self._keep: set[Token] = set()
        self._asked: set[Token] = set()
        # The shards for which a callback runs.
        self._busy: set[int] = set()
        # Grants that may need a task, unloads first.
        self._due: deque[Token] = deque()

    def has_ended(self, now: float) -> bool:
        if now >= self.lease_end:
            self.end()
        return self._ended

    def end(self) -> None:
        if not self._ended:
            self._ended = True
            self._review()

    def leave(self) -> None:
        self.leaving = True
        self._review()

    def renew(self, lease_end: float, now: float) -> None:
        if not self.has_ended(now):
            self.lease_end = max(self.lease_end, lease_end)

    def assign(self, revision: int, keep: Iterable[Token], unload: Iterable[Token]) -> None:
        if revision < self.revision:
            return
        self.revision, self._keep, self._asked = revision, set(keep), set(unload)
        # A release is repeated until an assignment shows that it has arrived.
        self.released &= self._keep | self._asked
        self.declined &= self._asked
        self._review()

    @property
    def is_unloaded(self) -> bool:
        return not self.loaded and not self._busy

    @property
    def owns_nothing(self) -> bool:
        return not self._keep and not self._asked

    def next_task(self, now: float) -> Task | None:
        """Begins a task. Report its end to `finish`."""
        must_unload = self.has_ended(now) or self.leaving
        while self._due:
            grant = self._due.popleft()
            if grant.shard in self._busy or grant in self.released:
                continue
            if task := self._task_for(grant, must_unload):
                self._busy.add(grant.shard)
                return task
        return None

    def finish(self, task: Task, *, declined: bool = False) -> None:
        grant = task.grant
        self._busy.remove(grant.shard)
        if task.load:
            self.loaded.add(grant)
        elif declined and task.may_decline:
            self.declined.add(grant)
        else:
            self.loaded.remove(grant)
            self.released.add(grant)
            self._due.extend(newer for newer in self._keep if newer.shard == grant.shard)
        self._due.appendleft(grant)

    def _task_for(self, grant: Token, must_unload: bool) -> Task | None:
        is_kept, is_asked = grant in self._keep, grant in self._asked
        if grant in self.loaded:
            if must_unload or not (is_kept or is_asked):
                return Task(grant, load=False)
            return Task(grant, load=False, may_decline=True) if is_asked and grant not in self.declined else None
        if is_kept and not must_unload:
            return Task(grant, load=True)
        if is_kept or is_asked:
            self.released.add(grant)
        return None

    def _review(self) -> None:
        self._due = deque([*self.loaded, *(self._asked - self.loaded), *sorted(self._keep - self.loaded)])
