"""Run with `python3 -m unittest discover tests/availability`."""

import unittest
from dataclasses import replace

from judge import DEFAULT_DEADLINE, SHORT_DEADLINE, Call, Observation, Terms, shortfalls, starvation

TERMS = Terms(calls_per_second=10, last_fault=2, grace=1, outage=3)


def calls(start=0, end=0, took=0.01, error=None):
    """Ten calls a second, of which those between `start` and `end` are as given."""
    moments = [tenth / 10 for tenth in range(200)]
    return Observation([Call(at, took, error) if start <= at < end else Call(at, 0.01) for at in moments])


def failing(start, end):
    return calls(start, end, 0.5, "timeout")


HEALTHY = calls()


class Judging(unittest.TestCase):
    def assert_finds(self, expected, busy, control, deadline=SHORT_DEADLINE):
        found = shortfalls(busy, control, TERMS, deadline)
        self.assertEqual(len(found), len(expected), found)
        for words, finding in zip(expected, found, strict=True):
            self.assertIn(words, finding)

    def test_a_client_may_fail_as_the_control_does(self):
        self.assert_finds([], failing(2, 12), failing(2, 12))

    def test_only_a_short_deadline_gets_the_grace(self):
        self.assert_finds([], failing(2, 2.9), HEALTHY)
        self.assert_finds(["failed 1.50 s"], failing(2, 3.5), HEALTHY)
        self.assert_finds(["failed 0.10 s"], failing(2, 2.1), HEALTHY, DEFAULT_DEADLINE)

    def test_slow_calls_count_although_they_succeed(self):
        self.assert_finds([], calls(2, 20, took=0.2), HEALTHY)
        self.assert_finds(["took over"], calls(2, 5, took=0.3), HEALTHY)

    def test_a_late_recovery_counts_although_the_loss_is_equal(self):
        self.assert_finds([], failing(6, 8), failing(2, 4))
        self.assert_finds(["still in trouble"], failing(8, 10), failing(2, 4))

    def test_a_control_that_fails_a_third_of_its_calls_has_not_recovered(self):
        control = Observation([replace(call, error="cut off") if n % 3 == 0 else call for n, call in enumerate(HEALTHY.calls)])
        self.assert_finds([], failing(8, 10), control)

    def test_a_lock_counts_if_the_control_keeps_its_own(self):
        lost = replace(HEALTHY, lost_lock=True)
        self.assert_finds([], lost, lost)
        self.assert_finds(["lock"], lost, HEALTHY)

    def test_overwrites_count_beyond_the_controls(self):
        overwritten = replace(HEALTHY, overwritten=8)
        self.assert_finds([], overwritten, overwritten)
        self.assert_finds(["overwrote"], overwritten, HEALTHY)

    def test_only_a_control_that_the_fault_does_not_explain_prevents_a_verdict(self):
        self.assertIsNone(starvation(failing(2, 4), TERMS, lateness=0.1))
        self.assertIn("failed", starvation(failing(2, 6), TERMS, lateness=0.1))
        self.assertIn("median", starvation(calls(0, 20, took=0.3), TERMS, lateness=0.1))
        self.assertIn("late", starvation(HEALTHY, TERMS, lateness=1))
