"""The faults. Each row begins the load, causes its fault, and requires a sign that the fault has happened."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

from cluster import GATEWAYS, SHELTERED
from judge import DEFAULT_DEADLINE, SHORT_DEADLINE
from processes import require, until
from proxies import PATHS
from service import MANY_READERS
from trial import CONTROL

# It has a gateway, and leads a sheltered partition.
VICTIM = 1
LED_BY_OTHERS = tuple(partition for partition in SHELTERED if partition != VICTIM + 1)
# Long enough to see that a client is still in trouble 5 s after the control has recovered.
FAULT_SECONDS = 9
# A client replaces its stream within 20 s.
DRAIN_SECONDS = 22
RETURN_SECONDS = 60
# Every client makes a burst in that time.
STALL_SECONDS = 0.5


@dataclass(frozen=True)
class Row:
    cause: Callable
    paths: tuple
    # See `judge.Terms`.
    grace: float
    outage: float


ROWS = {}


def row(paths=tuple(PATHS), grace=1, outage=1):
    def register(cause):
        ROWS[cause.__name__] = Row(cause, paths, grace, outage)
        return cause

    return register


# Planned work


@row()
async def rebalance(trial):
    await trial.begin()
    home = await trial.cluster.leaders()
    replicas = await trial.cluster.replicas()
    away = {partition: min(set(replicas[partition]) - {leader}) for partition, leader in home.items()}
    for leaders in (away, home):
        await trial.cluster.must("rebalance", "--target", ",".join(f"{one}={node}" for one, node in leaders.items()))
        await asyncio.sleep(2)
        require(await trial.cluster.leaders() == leaders, f"the leaders {leaders}")


async def restart(cluster, node):
    await cluster.must("probe", "restart", node, "--wait")
    await cluster.stop(node)
    await cluster.start(node)
    await until(f"broker {node} to recover", lambda: cluster.succeeds("probe", "restart", node, "--wait", "--recovered"))


@row()
async def rolling_restart(trial):
    await trial.begin()
    for node in GATEWAYS:
        await restart(trial.cluster, node)
    trial.note_fault()
    await asyncio.sleep(2)


@row()
async def gateway_returns(trial):
    await trial.begin(MANY_READERS)
    before = {column: await trial.whereabouts(column) for column in trial.columns}
    node = max(GATEWAYS, key=lambda node: min(clients[node] for clients in before.values()))
    await restart(trial.cluster, node)
    trial.note_fault()
    # Chance decides how many clients prefer a gateway, and may have given it less than a third.
    wanted = {column: min(clients[node], clients.total() / len(GATEWAYS)) / 2 for column, clients in before.items()}
    served = {}
    while wanted and time.monotonic() < trial.last_fault + RETURN_SECONDS:
        await asyncio.sleep(2)
        for column in list(wanted):
            served[column] = (await trial.whereabouts(column))[node]
            if served[column] >= wanted[column]:
                del wanted[column]
    for column in wanted:
        share = f"{served[column]} of {before[column].total()} clients"
        trial.accuse(column, f"after {RETURN_SECONDS} s the gateway serves {share}; it had {before[column][node]}")


async def drain(trial):
    await trial.begin(gather_at=VICTIM)
    await trial.proxy.begin_maintenance(VICTIM)
    await asyncio.sleep(DRAIN_SECONDS)


@row(paths=("haproxy",))
async def maintenance(trial):
    await drain(trial)
    for column in trial.columns:
        if (await trial.whereabouts(column))[VICTIM]:
            trial.accuse(column, f"still uses the gateway after {DRAIN_SECONDS} s of maintenance")


# Some partitions


async def lose_quorum(trial, **options):
    await trial.cluster.kill(4)
    await trial.begin(**options)
    await trial.cluster.kill(3)


async def slow_down_majority(trial, **options):
    await trial.cluster.kill(4)
    await trial.begin(**options)
    trial.cluster.slow_down_disk(3)


async def stall_link(trial):
    await asyncio.sleep(2)
    trial.note_fault()
    trial.link.stall(STALL_SECONDS)
    await asyncio.sleep(2)
    require(trial.link.stalled_chunks, "data that the stall has delayed")


async def observe_sick_partitions(trial, seconds):
    await asyncio.sleep(seconds)
    calls = [call for service in trial.busy if service.deadline == SHORT_DEADLINE for call in service.exposed_calls]
    failed = [call.error is not None for call in calls if call.start > trial.last_fault]
    require(sum(failed) > 0.8 * len(failed), f"the sick partitions to fail calls, not {sum(failed)} of {len(failed)}")


@row()
async def no_quorum(trial):
    await lose_quorum(trial)
    await observe_sick_partitions(trial, FAULT_SECONDS)


@row(outage=3)
async def slow_disk(trial):
    await slow_down_majority(trial)
    await observe_sick_partitions(trial, FAULT_SECONDS)


@row(grace=1.5, outage=2)
async def no_quorum_and_stall(trial):
    await lose_quorum(trial, through_link=True)
    await stall_link(trial)
    await observe_sick_partitions(trial, FAULT_SECONDS - 3)


@row(grace=1.5, outage=2)
async def slow_disk_and_stall(trial):
    await slow_down_majority(trial, through_link=True)
    await stall_link(trial)
    await observe_sick_partitions(trial, FAULT_SECONDS - 3)


# One machine


async def observe_failover(trial, readiness, seconds=FAULT_SECONDS):
    """`readiness` is what the victim's probe must say meanwhile."""
    trial.note_fault()
    await asyncio.sleep(seconds - 1)
    status, _ = await asyncio.gather(trial.cluster.readiness(VICTIM), asyncio.sleep(1))
    require(status == readiness, f"the victim's probe to give {readiness}, not {status}")
    require(VICTIM not in (await trial.cluster.leaders()).values(), "a failover")


@row(grace=1.5, outage=2)
async def killed(trial):
    await trial.begin(gather_at=VICTIM)
    await trial.cluster.kill(VICTIM)
    await observe_failover(trial, readiness=None)


@row(grace=2, outage=8)
async def paused(trial):
    await trial.begin(gather_at=VICTIM)
    trial.unaffected = LED_BY_OTHERS
    trial.cluster.pause(VICTIM)
    await observe_failover(trial, readiness=None, seconds=FAULT_SECONDS + 3)
    # It still has requests whose callers have gone elsewhere.
    trial.cluster.resume(VICTIM)
    await asyncio.sleep(1)


@row(grace=2, outage=8)
async def power_cut(trial):
    await trial.begin(gather_at=VICTIM)
    trial.unaffected = LED_BY_OTHERS
    await trial.cluster.cut_power(VICTIM)
    await observe_failover(trial, readiness=None, seconds=FAULT_SECONDS + 3)


@row(paths=("haproxy",), grace=1.5, outage=2)
async def power_cut_in_maintenance(trial):
    await drain(trial)
    await trial.cluster.cut_power(VICTIM)
    await observe_failover(trial, readiness=None)


@row(grace=2, outage=8)
async def cut_off_from_peers(trial):
    await trial.begin(gather_at=VICTIM)
    await trial.cluster.cut_off_from_peers(VICTIM)
    await observe_failover(trial, readiness=503, seconds=FAULT_SECONDS + 3)


# The path


@row()
async def distant(trial):
    trial.link.round_trip = 0.08
    await trial.begin(through_link=True)
    await asyncio.sleep(FAULT_SECONDS - 2)
    fastest = min(call.took for call in trial.services[CONTROL, DEFAULT_DEADLINE].calls)
    require(fastest >= trial.link.round_trip, "every call to take a round trip")


@row(paths=("nginx", "haproxy"))
async def few_streams(trial):
    """Watches take all streams of a connection while the service is idle, and so may have no shared stream."""
    streams_max = 100
    await trial.begin(streams_max=streams_max)
    for service in trial.services.values():
        service.is_paused = True
    await asyncio.sleep(1.5)
    for number in range(streams_max):
        for service in trial.busy:
            service.open_idle_watch(number)
        # nginx makes a TLS handshake for each.
        await asyncio.sleep(0.12)
    await asyncio.sleep(1)
    for service in trial.services.values():
        service.is_paused = False
    trial.note_fault()
    await asyncio.sleep(FAULT_SECONDS)


@row(paths=("haproxy",))
async def proxy_ends_streams(trial):
    await trial.begin()
    ended = 0
    for _ in range(FAULT_SECONDS + 3):
        ended += await trial.proxy.end_streams(older_than_seconds=3)
        await asyncio.sleep(1)
    require(ended > len(trial.busy), f"the proxy to end streams, not {ended}")


# The caller


@row(grace=1.5, outage=4)
async def caller_gives_up(trial):
    """Machine 3 leads partition 4. It hangs before it dies, so that the failover outlasts the callers' patience."""
    keys = 32
    await trial.begin()
    trial.cluster.pause(3)
    callers = {}
    for column in trial.columns:
        service = trial.services[column, DEFAULT_DEADLINE]
        callers[column] = asyncio.gather(*(service.give_up_and_rewrite(4, n, patience_ms=100) for n in range(keys)))
    await asyncio.sleep(0.3)
    await trial.cluster.kill(3)
    for column, calls in callers.items():
        gave_up = await calls
        require(gave_up.count(False) < keys / 2, f"the callers of {column} to give up, and then to succeed")
    # A gateway keeps a write for up to 2 s.
    await asyncio.sleep(2)


# It comes last, because nothing undoes it.


@row()
async def doubling(trial):
    await trial.begin()
    partitions = 2 * len(await trial.cluster.leaders())
    await trial.cluster.must("cluster", "set-partitions", partitions, "--yes")
    require(len(await trial.cluster.leaders()) == partitions, f"{partitions} partitions")
    trial.note_fault()
    await asyncio.sleep(2)
