"""A local copy of a prefix that keeps itself up to date."""

import logging
import threading
from collections.abc import Callable, Iterator, Mapping

from typing_extensions import Self

from evenkeel import errors
from evenkeel._gateways import backoff
from evenkeel._store import Store
from evenkeel.records import Change, Data, Record, to_bytes
from evenkeel.watch import Watch, cursor_of_list

_log = logging.getLogger("evenkeel")


class Mirror(Mapping[Data, Record]):
    """Maps keys to records, without calls. It lists, watches, and lists again if it has missed changes.

    It lags behind the cluster, and keeps its last contents during an outage. If it cannot go on, as when its
    token is revoked, every read raises that error.
    """

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store, self._prefix = store, prefix
        self._changed = threading.Condition()
        self._closed = threading.Event()
        self._failure: errors.EvenkeelError | None = None
        self._records, self._watch = self._list()
        threading.Thread(target=self._follow, name="evenkeel-mirror", daemon=True).start()

    def __getitem__(self, key: Data) -> Record:
        with self._changed:
            return self._current()[to_bytes(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        with self._changed:
            return len(self._current())

    def snapshot(self) -> dict[bytes, Record]:
        """A copy in key order. Iterate over this, since the mirror may change meanwhile."""
        with self._changed:
            return dict(sorted(self._current().items()))

    def wait_for(self, holds: Callable[["Mirror"], object], timeout: float | None = None) -> bool:
        """Waits until `holds(self)` is true. Returns `False` after `timeout` seconds, or once it is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed.is_set() or holds(self), timeout)
            return bool(holds(self))

    def close(self) -> None:
        with self._changed:
            self._closed.set()
            self._watch.close()
            self._changed.notify_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _current(self) -> dict[bytes, Record]:
        if self._failure:
            raise self._failure
        return self._records

    def _list(self) -> tuple[dict[bytes, Record], Watch]:
        page = self._store.page(self._prefix)
        watch = Watch(self._store._gateways, self._prefix, cursor_of_list(page.cursor))
        records = {record.key: record for record in page.records}
        while page.next_token:
            page = self._store.page(self._prefix, token=page.next_token)
            records.update((record.key, record) for record in page.records)
        return records, watch

    def _follow(self) -> None:
        must_list, failures = False, 0
        while not self._closed.is_set():
            try:
                if must_list:
                    listed = self._list()
                    with self._changed:
                        self._records, self._watch = listed
                        self._changed.notify_all()
                    must_list = False
                elif changes := self._watch._next_changes():
                    self._apply(changes)
                    failures = 0
            except (errors.PositionNotAvailable, errors.Unavailable, errors.Overloaded) as error:
                _log.warning("the mirror of %r is behind: %s", self._prefix, error)
                must_list = must_list or isinstance(error, errors.PositionNotAvailable)
                self._closed.wait(backoff(failures))
                failures += 1
            except errors.EvenkeelError as error:
                with self._changed:
                    self._failure = error
                self.close()

    def _apply(self, changes: list[Change]) -> None:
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
