"""Holds the lock and shards of holders.rs, badly: `holder.py JOURNAL SEED`."""

import contextlib
import os
import random
import sys
import threading
import time

import evenkeel

journal = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
random.seed(sys.argv[2])
client, loaded, writing = evenkeel.Client(), set(), threading.Lock()


def append(grant):
    os.write(journal, f"{grant.pool}/{grant.shard} {grant.token} python\n".encode())


def load(grant):
    time.sleep(random.choice([0, 0, 0, 0, 6]))
    if random.random() < 0.2:
        raise RuntimeError("a planned failure")
    with writing:
        if not grant.lost.is_set():
            loaded.add(grant)


def unload(grant):
    with writing:
        loaded.discard(grant)


def work():
    while True:
        time.sleep(0.05)
        with writing:
            for grant in loaded:
                append(grant)


def hold():
    with client.lock("lock", timeout=8) as lock:
        child = os.fork()
        # The child outstays its parent's hold.
        for _ in range(5 if child else 30):
            if lock.is_held:
                append(lock)
            time.sleep(0.05)
        if not child:
            os._exit(0)
    os.waitpid(child, 0)


threading.Thread(target=work, daemon=True).start()
client.join("pool", shards=6, load=load, unload=unload, timeout=5, unload_time=2, automatic=True)
while True:
    with contextlib.suppress(evenkeel.EvenkeelError):
        hold()
