"""When a client leaves a gateway and when it returns, on a simulated clock."""

import pytest

from evenkeel._gateway_choice import GatewayChoice, Reviews, SearchBackoff


@pytest.fixture
def choice():
    return GatewayChoice(3)


@pytest.mark.parametrize(
    ("succeeded_at", "sent", "stays"),
    [(9.5, 9, True), (9.85, 9.9, True), (9.75, 9.9, False), (8, 9, False)],
)
def test_a_client_stays_where_other_calls_succeed(choice, succeeded_at, sent, stays):
    first, second, _ = choice.order
    choice.succeeded(first, first, succeeded_at)
    choice.failed(first, sent, 10)
    assert choice.current == (first if stays else second)


def test_a_failure_elsewhere_does_not_move_a_client(choice):
    choice.failed(choice.order[1], 9, 10)
    assert choice.current == choice.order[0]


def test_a_client_follows_a_call_only_from_where_that_began(choice):
    first, second, third = choice.order
    choice.succeeded(third, first, 10)
    assert choice.current == third
    choice.succeeded(second, first, 10)
    assert choice.current == third


def test_a_late_success_does_not_undo_a_return(choice):
    first, second, _ = choice.order
    choice.leave(first)
    choice.return_to(first)
    choice.succeeded(second, second, 10)
    assert choice.current == first


def test_a_review_tries_the_earlier_gateways_in_order(choice):
    first, second, _ = choice.order
    reviews = Reviews(choice, 0)
    assert reviews.take_due(20) == []
    choice.leave(first)
    choice.leave(second)
    assert [reviews.take_due(now) for now in (29.9, 40, 49.9)] == [[], [first, second], []]


def test_returns_that_do_not_last_become_rare(choice):
    first = choice.order[0]
    reviews = Reviews(choice, 0)
    choice.leave(first)
    returns = []
    for review in range(1, 69):
        if reviews.take_due(20 * review):
            returns.append(review)
            reviews.passed(first)
        if review != 63:
            choice.leave(first)
    assert returns == [1, 3, 7, 15, 31, 47, 63, 65, 67]


def test_every_twentieth_review_replaces_the_only_address():
    reviews = Reviews(GatewayChoice(1), 0)
    assert [number for number in range(1, 61) if reviews.take_due(20 * number)] == [20, 40, 60]


def test_searches_share_one_backoff_that_begins_again_in_the_next_outage():
    backoff = SearchBackoff()
    for start in (0, 100):
        assert backoff.take_due(start) and backoff.seconds_left(start) < 0.4
        connections = sum(backoff.take_due(start + hundredths / 100) for hundredths in range(1000) for _ in range(3))
        assert 5 <= connections <= 6
