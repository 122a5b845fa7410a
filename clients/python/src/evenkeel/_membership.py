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
    """Once the lease has ended, it only unloads, until `restart` begins that of a new member id."""

    def __init__(self, lease_end: float) -> None:
        self.lease_end = lease_end
        self.revision = -1
        self.leaving = False
        self.loaded: set[Token] = set()
        # To be sent with heartbeats.
        self.released: set[Token] = set()
        self.declined: set[Token] = set()
        # Loaded as far as it went, and to be unloaded.
        self.failed: set[Token] = set()
        self._ended = False
        self._keep: set[Token] = set()
        self._asked: set[Token] = set()
        # The shards for which a callback runs.
        self._busy: set[int] = set()
        self._occupied: set[int] = set()
        # Grants that may need a task. Loads wait apart, so that none holds up an unload.
        self._due: deque[Token] = deque()
        self._loads: deque[Token] = deque()

    def restart(self, lease_end: float) -> None:
        """Callbacks of the last id may still run. A new grant of their shard waits for them."""
        self.lease_end, self.revision, self._ended = lease_end, -1, False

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
    def granted(self) -> set[Token]:
        return self._keep | self._asked

    def next_task(self, now: float, *, may_load: bool = True, may_unload: bool = True) -> Task | None:
        """Begins a task. Report its end to `finish`."""
        must_unload = self.has_ended(now) or self.leaving
        for queue, is_open in ((self._due, may_unload), (self._loads, may_load or must_unload)):
            while queue and is_open:
                grant = queue.popleft()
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
            self._occupied.add(grant.shard)
        elif declined and task.may_decline:
            self.declined.add(grant)
        else:
            self.loaded.remove(grant)
            self.failed.discard(grant)
            self._occupied.remove(grant.shard)
            if grant in self._keep or grant in self._asked:
                self.released.add(grant)
            else:
                self._review()
        self._due.appendleft(grant)

    def _task_for(self, grant: Token, must_unload: bool) -> Task | None:
        is_kept, is_asked = grant in self._keep, grant in self._asked
        if grant in self.loaded:
            if must_unload or grant in self.failed or not (is_kept or is_asked):
                return Task(grant, load=False)
            return Task(grant, load=False, may_decline=True) if is_asked and grant not in self.declined else None
        if is_kept and not must_unload:
            return None if grant.shard in self._occupied else Task(grant, load=True)
        if is_kept or is_asked:
            self.released.add(grant)
        return None

    def _review(self) -> None:
        self._due = deque([*self.loaded, *(self._asked - self.loaded)])
        self._loads = deque(sorted(self._keep - self.loaded))
