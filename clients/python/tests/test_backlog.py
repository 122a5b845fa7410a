"""Calls of an event loop that wait before their requests are built."""

from functools import partial

from evenkeel.aio._backlog import Backlog


def test_calls_are_admitted_in_order_as_the_queue_shrinks():
    backlog, woken = Backlog(), []

    def wake(name):
        woken.append(name)
        return name != "cancelled"

    assert [backlog.must_wait(queued) for queued in (511, 512)] == [False, True]
    for name, deadline in [("first", 15), ("late", 9.1), ("cancelled", 15), ("second", 15), ("third", 15)]:
        backlog.add(0, deadline, partial(wake, name))
    backlog.admit(512, now=9, latency=0)
    assert not woken
    backlog.admit(510, now=9, latency=0)
    assert woken == ["first", "cancelled", "second"] and backlog.must_wait(0)
    backlog.admit_all()
    assert woken[3:] == ["third"] and not backlog.must_wait(0)
