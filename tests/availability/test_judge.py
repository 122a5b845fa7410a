"""Run with `python3 -m unittest discover tests/availability`."""

import unittest
from dataclasses import replace

from judge import (
    DEFAULT_DEADLINE,
    SHORT_DEADLINE,
    Call,
    Observation,
    Terms,
    control_failures,
    own_failures,
    shortfalls,
    starvation,
)
from machine import Interval
from report import FAILED, NOT_JUDGED, OK, WORSE, verdicts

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

    def test_a_lost_lock_always_counts(self):
        self.assertEqual(own_failures(replace(HEALTHY, lost_lock=True), TERMS, SHORT_DEADLINE), ["lost its lock"])

    def test_a_silent_machine_may_hold_up_only_its_own_partition(self):
        terms = replace(TERMS, unaffected=(1,))
        prompt = Observation([Call(2, 0.7, partition=1), Call(2, 3, partition=2), Call(14, 2, partition=1)])
        self.assertEqual(own_failures(prompt, terms, DEFAULT_DEADLINE), [])
        [found] = own_failures(Observation([Call(2, 2, partition=1)]), terms, DEFAULT_DEADLINE)
        self.assertIn("silent machine", found)

    def test_the_control_may_fail_only_what_the_fault_explains(self):
        self.assertEqual(control_failures(failing(2, 4), TERMS, SHORT_DEADLINE), [])
        for words, control, deadline in (
            ("failed 4.00 s", failing(2, 6), SHORT_DEADLINE),
            ("failed 0.10 s", failing(2, 2.1), DEFAULT_DEADLINE),
            ("median", calls(0, 20, took=0.3), SHORT_DEADLINE),
        ):
            [found] = control_failures(control, TERMS, deadline)
            self.assertIn(words, found)


class Excusing(unittest.TestCase):
    def test_a_run_that_fills_the_machine_by_itself_has_no_excuse(self):
        self.assertIsNone(starvation([Interval(lateness=0.05, foreign_share=0.02, waiting_threads=8)]))

    def test_other_programs_count_only_while_the_run_waits(self):
        self.assertIsNone(starvation([Interval(0, 0.7, 0.1), Interval(0, 0, 3)]))
        self.assertIn("70%", starvation([Interval(0, 0.7, 3)]))

    def test_a_stalled_machine_is_an_excuse(self):
        self.assertIn("late", starvation([Interval(lateness=1, foreign_share=0, waiting_threads=0)]))

    def test_an_excuse_covers_no_violation_and_takes_no_pass_away(self):
        def found(*arguments):
            return [verdict for verdict, _ in verdicts(*arguments)]

        self.assertEqual(found(["ledger"], ["slow"], ["slower"], None), [OK, FAILED, FAILED, WORSE])
        self.assertEqual(found(["ledger"], ["slow"], [], "busy"), [OK, FAILED, NOT_JUDGED])
        self.assertEqual(found([], [], [], "busy"), [OK])
