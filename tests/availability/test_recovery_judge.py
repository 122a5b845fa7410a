"""Run with `python3 -m unittest discover tests/availability`."""

import unittest
from dataclasses import replace

from recovery_judge import MIB, Backlog, Burst, Outcome, ideal_drain

ALL_WELL = Outcome(
    calls=10_000, ok=10_000, unknown=0, example="", value_bytes=200, stored=10_000, arrivals=10_000, refusals=0, growth=0
)


def backlog(drained_after=5, **outcome):
    return Backlog(replace(ALL_WELL, **outcome), rate=1000, capacity=2000, outage=5, drained_after=drained_after)


def burst(**outcome):
    return Burst(replace(ALL_WELL, **outcome), fit=2500)


class Judging(unittest.TestCase):
    def assert_finds(self, expected, found):
        self.assertEqual(len(found), len(expected), found)
        for words, finding in zip(expected, found, strict=True):
            self.assertIn(words, finding)

    def test_one_failed_call_is_too_many(self):
        self.assert_finds([], backlog().shortfalls())
        self.assert_finds(["failed 1 of"], backlog(ok=9999).shortfalls())

    def test_the_spare_capacity_sets_the_time_to_drain(self):
        self.assertEqual(ideal_drain(rate=600, capacity=1000, outage=5), 7.5)
        self.assert_finds([], backlog(drained_after=9).shortfalls())
        self.assert_finds(["backlog"], backlog(drained_after=10).shortfalls())
        self.assert_finds(["backlog"], backlog(drained_after=None).shortfalls())

    def test_only_a_refusal_explains_a_repetition(self):
        self.assert_finds(["again"], backlog(arrivals=11_000).shortfalls())
        self.assert_finds([], backlog(arrivals=11_000, refusals=1000).shortfalls())
        self.assert_finds(["3.0 times"], backlog(arrivals=30_000, refusals=20_000).shortfalls())

    def test_only_waiting_calls_explain_memory(self):
        self.assert_finds([], backlog(growth=100 * MIB).shortfalls())
        self.assert_finds(["grew"], backlog(growth=200 * MIB).shortfalls())
        self.assert_finds([], backlog(growth=200 * MIB, value_bytes=100_000).shortfalls())

    def test_a_burst_may_fail_what_does_not_fit(self):
        self.assert_finds([], burst(ok=2000, unknown=200).shortfalls())
        self.assert_finds(["only 1000"], burst(ok=1000).shortfalls())
        self.assert_finds(["unknown"], burst(ok=2500, unknown=500).shortfalls())

    def test_the_records_must_match_the_outcomes(self):
        for stored, expected in (89, ["89 records"]), (90, []), (95, []), (96, ["96 records"]):
            self.assert_finds(expected, replace(ALL_WELL, ok=90, unknown=5, stored=stored).violations())

    def test_a_predecessor_that_has_done_better_is_named(self):
        self.assert_finds([], backlog(drained_after=6).regressions(backlog()))
        self.assert_finds(["against 5.0 s"], backlog(drained_after=8).regressions(backlog()))
        self.assert_finds([], backlog(drained_after=8).regressions(backlog(drained_after=None)))
        self.assert_finds(["72%"], burst(ok=1800).regressions(burst(ok=2600)))
