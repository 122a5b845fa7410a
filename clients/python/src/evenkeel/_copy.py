"""The contents of a mirror. No I/O."""

import logging
import threading
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import Any, overload

from evenkeel import errors
from evenkeel._calls import backoff
from evenkeel._home import Home
from evenkeel.records import Change, Data, Record, to_bytes

_log = logging.getLogger("evenkeel")


class Copy(Mapping[Data, Record]):
    """Every iteration is over a snapshot."""

    def __init__(self, prefix: Data, records: dict[bytes, Record]) -> None:
        self._prefix = prefix
        self._records = records
        self._changed = threading.Condition()
        self._failure: errors.EvenkeelError | None = None
        self._failures = 0
        self._must_list = False
        self._is_closed = False
        # What this thread has last iterated over, so that `dict(mirror)` and `mirror[key]` in a loop find every key.
        self._iterated = threading.local()
        # Last, because it lets the other threads of a forked child read.
        self._home = Home("mirror")

    def __getitem__(self, key: Data) -> Record:
        if record := self.get(key):
            return record
        # Only for the very key that the iteration gave out: for an equal one the record is gone.
        seen: Record | None = getattr(self._iterated, "records", {}).pop(key, None)
        if seen and seen.key is key:
            return seen
        raise KeyError(key)

    @overload
    def get(self, key: Data, /) -> Record | None: ...
    @overload
    def get[T](self, key: Data, /, default: Record | T) -> Record | T: ...
    def get(self, key: Data, default: Any = None) -> Any:
        with self._current():
            return self._records.get(to_bytes(key), default)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str | bytes) and self.get(key) is not None

    def __iter__(self) -> Iterator[bytes]:
        self._iterated.records = records = self.snapshot()
        return iter([record.key for record in records.values()])

    def __len__(self) -> int:
        with self._current():
            return len(self._records)

    def items(self) -> ItemsView[bytes, Record]:
        return self.snapshot().items()

    def values(self) -> ValuesView[Record]:
        return self.snapshot().values()

    def snapshot(self) -> dict[bytes, Record]:
        """A copy in key order."""
        with self._current():
            return dict(sorted(self._records.items()))

    def _current(self) -> threading.Condition:
        """The lock to read under. Raises if the copy no longer follows the cluster."""
        self._home.check()
        if self._failure:
            raise self._failure
        return self._changed

    def _replace(self, records: dict[bytes, Record]) -> None:
        with self._changed:
            self._records = records
            self._must_list = False
            self._changed.notify_all()

    def _failed(self, error: errors.EvenkeelError) -> float:
        """Returns how long to wait."""
        if isinstance(error, errors.PositionNotAvailable | errors.Unavailable | errors.Overloaded):
            _log.warning("the mirror of %r is behind: %s", self._prefix, error)
            self._must_list = self._must_list or isinstance(error, errors.PositionNotAvailable)
            self._failures += 1
            return backoff(self._failures)
        with self._changed:
            self._failure = error
            self._is_closed = True
            self._changed.notify_all()
        return 0

    def _apply(self, changes: list[Change]) -> None:
        self._failures = 0
        with self._changed:
            for change in changes:
                known = self._records.get(change.record.key)
                # Later pages of the list are ahead of the watch.
                if known and known.position > change.record.position:
                    continue
                if change.deleted:
                    self._records.pop(change.record.key, None)
                else:
                    self._records[change.record.key] = change.record
            self._changed.notify_all()
