"""After a suspend the clock of leases has jumped, and no timer has fired."""

from evenkeel._home import Lost


def test_a_holder_that_asks_learns_of_the_loss_at_once() -> None:
    clock, told = [0], []
    lost = Lost(lambda: clock[0] >= 10)
    lost.listen(lambda: told.append(True))
    assert not lost.is_set()
    clock[0] = 60
    assert lost.is_set()
    assert told
    # A late renewal revives nothing.
    clock[0] = 0
    assert lost.is_set()
