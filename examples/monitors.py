"""One of a fleet of monitors that share 3,000 deployments, one shard each: monitors.py NAME."""

import os
import random
import sys
import threading
import time

import evenkeel

DEPLOYMENTS = int(os.environ.get("DEPLOYMENTS", "3000"))
TIMEOUT = int(os.environ.get("TIMEOUT_SECONDS", "10"))
PROBES = 4


def log(event: str, grant: evenkeel.Grant) -> None:
    sys.stdout.write(f"{time.time_ns()} {event} {grant.shard} {grant.token}\n")
    sys.stdout.flush()


def load(grant: evenkeel.Grant) -> None:
    log("load", grant)
    # Reading the last status also shuts the previous owner out.
    try:
        grant.get(f"deployments/{grant.shard}/status")
    except evenkeel.EvenkeelError as error:
        # An exception would hand the shard to another member.
        print(error, file=sys.stderr)


def unload(grant: evenkeel.Grant) -> None:
    log("unload", grant)


def probe(member: evenkeel.Member, name: str) -> None:
    while not member.wait(0):
        owned = member.owned
        # A real monitor would ask the deployment here. The shard may move meanwhile.
        time.sleep(random.uniform(0.3, 0.6))
        if owned:
            grant = random.choice(owned)
            try:
                grant.put(f"deployments/{grant.shard}/status", f"up, says {name}")
            except evenkeel.Fenced:
                log("fenced", grant)
            except evenkeel.EvenkeelError as error:
                print(error, file=sys.stderr)


def main(name: str) -> None:
    client = evenkeel.Client()
    with client.join("deployments", shards=DEPLOYMENTS, name=name, load=load, unload=unload, timeout=TIMEOUT) as member:
        for _ in range(PROBES):
            threading.Thread(target=probe, args=(member, name), daemon=True).start()
        member.wait()


if __name__ == "__main__":
    main(sys.argv[1])
