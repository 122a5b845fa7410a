"""Holds a session, both kinds of lock and a mirror with the Python client of release 0.4.0.

Usage: old_client.py MIRRORED_PREFIX

It prints `progress` whenever all of them have made some, and exits with 1 if a guarantee is broken. SIGTERM, which must
come in a healthy cluster, starts the last checks.
"""

import os
import random
import signal
import sys
import threading
import time
import traceback
import uuid
from contextlib import suppress

import evenkeel
from evenkeel import errors
from evenkeel._calls import now

# Enough for each partition to hand some over, and keep others.
KEYS = 36
# Outlasts most faults, so that one session sees a whole doubling.
SESSION_TTL_S = 15
LEASE_S = 4
WRITES_PER_HOLDER = 6
PAUSE_S = 0.2
LAST_CHECK_S = 60
EXPLAINED_BY_FAULTS = (
    errors.Unavailable,
    errors.OutcomeUnknown,
    errors.Overloaded,
    errors.Fenced,
    errors.LockTimeout,
    errors.MemberGone,
)

stopped = threading.Event()
progressed = set()


def has_lease(session):
    """Unlike `lost`, this stays true if a renewal was refused."""
    return min(held.renewed for held in session._held.values()) + SESSION_TTL_S > now()


def hold_session(client):
    keys = [f"old/sessions/{uuid.uuid4()}" for _ in range(KEYS)]
    with client.session(SESSION_TTL_S) as session:
        for key in keys:
            session.put(key, "")
        while not stopped.wait(PAUSE_S):
            with suppress(*EXPLAINED_BY_FAULTS):
                key = random.choice(keys)
                record, is_lost = client.get(key), session.lost.is_set()
                if not has_lease(session):
                    return
                assert not is_lost, "a session was lost while it had a lease"
                assert record, f"{key} has gone while its session has a lease"
                progressed.add(hold_session)


def count_under(lock, prefix):
    """A counter's version exceeds its value if an earlier holder has written between a read and a write."""
    for _ in range(WRITES_PER_HOLDER):
        key = f"{prefix}{random.randrange(KEYS)}"
        record = lock.get(key)
        count = int(record.value) + 1 if record else 1
        time.sleep(PAUSE_S)
        written = lock.put(key, str(count))
        assert written.version == count, f"token {lock.token} read {record}, and wrote {written}"


def hold_key_lock(client):
    with client.lock_key("old/locks/1/lock", ttl=LEASE_S, wait=LEASE_S) as lock:
        count_under(lock, "old/locks/1/")
        progressed.add(hold_key_lock)


def hold_pool_lock(client):
    # Without `fence`, each read raises the fence in the partition that this release expects the key in.
    with client.lock("old", wait=LEASE_S, timeout=LEASE_S, fence=False) as lock:
        count_under(lock, "old/fenced/")
        progressed.add(hold_pool_lock)


def contents(records):
    """A mirror keeps the partition in which a record was last written."""
    return {(record.key, record.value, record.version, record.position) for record in records}


def hold_mirror(client):
    prefix, positions = sys.argv[1], {}
    with client.mirror(prefix) as mirror:
        while not stopped.wait(PAUSE_S):
            for key, record in mirror.items():
                assert positions.get(key, 0) <= record.position, f"{record} follows position {positions[key]}"
                positions[key] = record.position
                progressed.add(hold_mirror)
        deadline = now() + LAST_CHECK_S
        while differing := contents(client.scan(prefix)) ^ contents(mirror.values()):
            assert now() < deadline, f"the mirror and a list differ in {sorted(each[0] for each in differing)}"
            time.sleep(PAUSE_S)


def repeat(work):
    client = evenkeel.Client()
    while not stopped.wait(PAUSE_S):
        with suppress(*EXPLAINED_BY_FAULTS):
            work(client)


def fail(failure):
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main():
    threading.excepthook = fail
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    works = [hold_session, hold_mirror, hold_key_lock, hold_key_lock, hold_pool_lock, hold_pool_lock]
    threads = [threading.Thread(target=repeat, args=(work,)) for work in works]
    for thread in threads:
        thread.start()
    while not stopped.is_set():
        time.sleep(PAUSE_S)
        if progressed == set(works):
            progressed.clear()
            print("progress", flush=True)
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
