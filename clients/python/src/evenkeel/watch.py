"""A stream of changes that survives the loss of gateways and leaders."""

from evenkeel import errors
from evenkeel._gateways import Gateways, Stream
from evenkeel._streams import ChangeFeed, StartFeed
from evenkeel.records import Change, Cursor, Data, to_bytes


def watched_key(prefix: Data, key: Data) -> bytes:
    if prefix or not key:
        raise errors.InvalidArgument("watch either a prefix or a key, which cannot be empty", "BAD_WATCH")
    return to_bytes(key)


def try_watch(gateways: Gateways, *, prefix: Data = b"", key: bytes = b"") -> Cursor:
    """Raises unless a gateway admits such a watch. For a key, the result is where it starts."""
    with Stream(gateways, StartFeed(gateways.calls, to_bytes(prefix), key)) as cursors:
        return next(cursors)


class Watch(Stream[Change]):
    """Iterates over changes: each once, in order within its partition. `close` ends it, from any thread."""

    _feed: ChangeFeed

    @property
    def cursor(self) -> Cursor:
        """Where another watch would continue."""
        return self._feed.cursor
