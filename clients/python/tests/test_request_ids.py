"""No abandoned write is applied after a later write of its key."""

import random
from collections import defaultdict

from evenkeel._request_ids import _ABANDONED_KEYS_MAX, Barrier, RequestIds


def test_the_next_write_of_a_key_inherits_the_abandoned_id():
    idle = []
    ids = RequestIds(idle)
    abandoned = ids.borrow([b"key"])
    ids.give_back(abandoned, [b"key"], is_in_doubt=True, was_logged=False)
    other = ids.borrow([b"other"])
    following = ids.borrow([b"key"])
    assert following.id == abandoned.id.plus(2) and other.id.client != abandoned.id.client
    ids.give_back(following, [b"key"], is_in_doubt=False, was_logged=True)
    assert idle == [following.id] and not ids._by_key


def test_abandoned_keys_are_bounded():
    idle = []
    ids = RequestIds(idle)
    for number in range(2 * _ABANDONED_KEYS_MAX):
        keys = [b"%d" % number]
        ids.give_back(ids.borrow(keys), keys, is_in_doubt=True, was_logged=False)
    assert len(ids._by_key) == _ABANDONED_KEYS_MAX and len(idle) == 1


class Partition:
    """Its writes overlap, and end in any way."""

    def __init__(self, seed):
        self.seed = seed
        self.random = random.Random(seed)
        self.ids = RequestIds([])
        self.in_flight = []
        self.abandoned = defaultdict(list)
        self.logged = defaultdict(int)
        self.used = set()

    def begin(self):
        keys = [b"%d" % self.random.randrange(4) for _ in range(self.random.randint(1, 2))]
        earlier = [one for key in keys for one in self.abandoned[key]]
        fresh = self.random.random() < 0.1
        while isinstance(found := self.ids.borrow(keys, fresh=fresh), Barrier):
            self.logged[found.id.client] = max(self.logged[found.id.client], found.id.sequence)
            self.ids.passed(found)
        assert found.id not in self.used and found.id.sequence > self.logged[found.id.client], self.seed
        self.used.add(found.id)
        self.in_flight.append((found, keys, earlier))

    def end(self):
        loan, keys, earlier = self.in_flight.pop(self.random.randrange(len(self.in_flight)))
        outcome = self.random.choice(["logged", "in doubt", "refused"])
        if outcome == "logged":
            assert loan.id.sequence > self.logged[loan.id.client], self.seed
            self.logged[loan.id.client] = loan.id.sequence
            assert all(one.sequence <= self.logged[one.client] for one in earlier), self.seed
        elif outcome == "in doubt":
            for key in keys:
                self.abandoned[key].append(loan.id)
        self.ids.give_back(loan, keys, is_in_doubt=outcome == "in doubt", was_logged=outcome == "logged")


def test_no_abandoned_write_can_follow_a_later_one_of_its_key():
    for seed in range(200):
        partition = Partition(seed)
        for _ in range(200):
            if partition.in_flight and partition.random.random() < 0.5:
                partition.end()
            else:
                partition.begin()
