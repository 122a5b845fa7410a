"""The rules that keep a shard from having two owners, without a cluster."""

from evenkeel._membership import Membership, Task, Token

GRANT = Token(shard=0, token=7)


def loaded():
    state = Membership(lease_end=10)
    state.assign(1, [GRANT], [])
    state.finish(state.next_task(0))
    return state


def test_a_shard_is_released_only_after_its_unload_has_ended():
    state = loaded()
    state.assign(2, [], [GRANT])
    unload = state.next_task(0)
    assert unload == Task(GRANT, load=False, may_decline=True) and not state.released
    state.finish(unload)
    assert state.released == {GRANT}


def test_a_released_grant_is_never_loaded_again():
    state = loaded()
    state.assign(2, [], [GRANT])
    state.finish(state.next_task(0))
    state.assign(3, [GRANT], [])
    assert state.next_task(0) is None and state.released == {GRANT}
    state.assign(4, [], [])
    state.assign(3, [GRANT], [])
    assert state.next_task(0) is None and not state.released


def test_a_decline_keeps_the_shard_until_the_member_leaves():
    state = loaded()
    state.assign(2, [], [GRANT])
    state.finish(state.next_task(0), declined=True)
    assert state.next_task(0) is None and state.declined == state.loaded == {GRANT}
    state.leave()
    state.finish(state.next_task(0), declined=True)
    assert state.is_unloaded and state.released == {GRANT}


def test_a_late_response_does_not_revive_a_lease():
    state = loaded()
    state.renew(20, now=10)
    state.assign(2, [GRANT, Token(1, 8)], [])
    state.finish(state.next_task(11))
    assert state.is_unloaded and state.next_task(11) is None
