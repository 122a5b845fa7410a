"""When a stream that is not admitted gives up, on a simulated clock."""

import pytest

import evenkeel
from evenkeel import _streams
from evenkeel._calls import Calls
from evenkeel._settings import Settings
from evenkeel._status import DISCONNECTED, SILENT, Code, Status
from evenkeel._streams import ChangeFeed, LeaderFeed, PoolFeed, StartFeed

TIMEOUT = 15
AT_LIMIT = Status(Code.RESOURCE_EXHAUSTED, "too many watchers", "TOO_MANY_WATCHERS", retry_after=0.2)
FEEDS = {
    "observer": lambda calls: LeaderFeed(calls, b"key"),
    "waiter": lambda calls: LeaderFeed(calls, b"key", any_record=True),
    "pool": lambda calls: PoolFeed(calls, "pool"),
    "cursor": lambda calls: ChangeFeed(calls, evenkeel.Cursor("", {1: 1})),
    "now": lambda calls: StartFeed(calls, b"prefix", b""),
}


@pytest.fixture
def outcome(monkeypatch):
    def outcome(kind, results):
        """Gives the feed one result a second. Returns when it raised and what, or `None`."""
        monkeypatch.setattr(_streams, "now", lambda: 0)
        feed = FEEDS[kind](Calls(Settings("127.0.0.1:1", None, None, None), TIMEOUT, 2))
        for second, result in enumerate(results):
            monkeypatch.setattr(_streams, "now", lambda second=second: second)
            feed.open()
            try:
                if isinstance(result, Status):
                    feed.broke(result)
                else:
                    feed.received(result)
            except evenkeel.EvenkeelError as error:
                return second, getattr(error, "reason", type(error))
        return None

    return outcome


@pytest.mark.parametrize("kind", ["observer", "pool", "cursor", "now"])
@pytest.mark.parametrize("later", [AT_LIMIT, DISCONNECTED])
def test_opening_fails_with_the_refusal(outcome, kind, later):
    assert outcome(kind, [AT_LIMIT] + [later] * 100) == (TIMEOUT, "TOO_MANY_WATCHERS")


@pytest.mark.parametrize("results", [[DISCONNECTED] * 100, [b""] + [AT_LIMIT] * 100])
def test_an_outage_or_a_limit_after_admission_is_no_refusal(outcome, results):
    assert outcome("observer", results) is None
    for kind in ("pool", "cursor"):
        second, error = outcome(kind, results)
        assert second >= 60 and error is evenkeel.Unavailable


def test_a_refusal_after_an_outage_gets_the_whole_timeout(outcome):
    assert outcome("observer", [DISCONNECTED] * 50 + [AT_LIMIT] * 50) == (50 + TIMEOUT, "TOO_MANY_WATCHERS")


def test_the_waiter_for_a_lock_outlasts_a_limit(outcome):
    assert outcome("waiter", [AT_LIMIT] * 100) is None


def test_a_watch_without_a_stream_names_the_others_and_the_limit(monkeypatch, caplog):
    monkeypatch.setattr(_streams, "now", lambda: 0)
    feed = FEEDS["now"](Calls(Settings("127.0.0.1:1", None, None, None), TIMEOUT, 2))
    feed.open()
    assert feed.has_timed_out(SILENT) and not feed.has_timed_out(AT_LIMIT) and not feed.note_starvation(0)
    assert feed.note_starvation(100) and "100 other watches" in caplog.text
    monkeypatch.setattr(_streams, "now", lambda: TIMEOUT)
    with pytest.raises(evenkeel.Unavailable, match="100 other watches.* a proxy may limit the streams"):
        feed.broke(SILENT)
