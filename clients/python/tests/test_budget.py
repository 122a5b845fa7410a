"""The rule for overload, on a simulated clock."""

import math

import pytest

import evenkeel
from evenkeel import _calls, _renewal
from evenkeel._budget import Budget
from evenkeel._calls import Attempt, Calls, Turn
from evenkeel._operations import Operations, Selection
from evenkeel._settings import Settings
from evenkeel._status import DISCONNECTED, SILENT, Code, Status

KIB = 1024
OVERLOADED = Status(Code.RESOURCE_EXHAUSTED, "", "BROKER_OVERLOADED", retry_after=0.2)


def with_attempts(count):
    """Each counts 32 KiB, and has its index as its ticket."""
    budget = Budget()
    assert [budget.enter(ticket, 31 * KIB, 0) for ticket in range(count)] == [None] * count
    return budget


@pytest.mark.parametrize(
    ("attempts", "result", "limit"),
    [
        (16, OVERLOADED, 256 * KIB),
        (16, Status(Code.RESOURCE_EXHAUSTED, "", "TOO_MANY_IN_FLIGHT"), 256 * KIB),
        (16, SILENT, 256 * KIB),
        (3, SILENT, 64 * KIB),
        (2, SILENT, math.inf),
        (16, Status(Code.RESOURCE_EXHAUSTED, "", "DISK_FULL"), math.inf),
        (16, DISCONNECTED, math.inf),
        (16, None, math.inf),
    ],
)
def test_overload_halves_what_is_in_flight(attempts, result, limit):
    budget = with_attempts(attempts)
    budget.leave(0, result, 1)
    assert budget.limit == limit


def test_a_late_success_halves_too():
    budget = with_attempts(16)
    budget.leave(0, b"", 1, is_late=True)
    assert budget.limit == 256 * KIB


def test_only_a_later_attempt_halves_again():
    budget = with_attempts(16)
    for ticket in range(9):
        budget.leave(ticket, OVERLOADED, 1)
    assert budget.limit == 256 * KIB and budget.enter("later", 99 * KIB, 2) is None
    budget.leave("later", OVERLOADED, 3)
    assert budget.limit == 128 * KIB


def test_a_success_adds_an_eighth():
    budget = with_attempts(16)
    budget.leave(0, OVERLOADED, 1)
    budget.leave(1, b"", 1)
    assert budget.limit == 260 * KIB


def test_attempts_wait_in_order_until_the_budget_is_lifted():
    budget = with_attempts(4)
    budget.leave(0, OVERLOADED, 1)
    turns = [budget.enter(ticket, 31 * KIB, 2) for ticket in "abc"]
    budget.leave("a", None, 2)
    for ticket in (1, 2):
        budget.leave(ticket, None, 3)
    budget.wake(10.9)
    assert [turn.done() for turn in turns] == [False, True, False]
    budget.wake(11)
    assert [turn.done() for turn in turns] == [False, True, True] and budget.limit == math.inf


@pytest.fixture
def operations(monkeypatch):
    monkeypatch.setattr(_calls, "now", lambda: 2)
    return Operations(Calls(Settings("127.0.0.1:1", None, None, None), 8, 2))


def exhaust(budget):
    for ticket in range(4):
        budget.enter(ticket, 99 * KIB, 0)
    budget.leave(0, OVERLOADED, 1)


@pytest.mark.parametrize("is_in_doubt", [False, True])
def test_a_call_ends_unsent_after_half_of_its_time(operations, monkeypatch, is_in_doubt):
    put = operations.batch([evenkeel.Put("key", "value")])
    if is_in_doubt:
        next(put)
        put.send(DISCONNECTED)
    exhaust(operations.calls.budget)
    assert next(put).timeout == 4
    monkeypatch.setattr(_calls, "now", lambda: 6)
    with pytest.raises(evenkeel.OutcomeUnknown if is_in_doubt else evenkeel.Overloaded) as raised:
        next(put)
    assert is_in_doubt or raised.value.reason == "TOO_MANY_IN_FLIGHT"
    assert not operations.calls.budget._waiting


def test_reads_wait_and_renewals_do_not(operations):
    exhaust(operations.calls.budget)
    held = [_renewal.Held(b"key", evenkeel.Revision._of(evenkeel.v1.records_pb2.Revision()), 0, 1)]
    for read in (operations.get("key", False), operations.page(Selection(""))):
        assert isinstance(next(read), Turn)
    for renew in (_renewal.in_one_call, _renewal.in_a_batch):
        assert isinstance(next(renew(operations, evenkeel.Touch, held, 1)), Attempt)


def test_a_forked_child_has_its_own_budget(operations, monkeypatch):
    exhaust(operations.calls.budget)
    monkeypatch.setattr(_calls.os, "getpid", lambda: 0)
    assert isinstance(next(operations.get("key", False)), Attempt)
