"""One run: start the clients of a load, cause faults, wait for a fixed time, and check that all work is done.

    clients start ─► faults ─► writers stop ─► `SETTLE_S` ─► all stop ─► final reads ─► checkers

Besides those of the checkers, it finds these anomalies:

| anomaly | what it is |
|---|---|
| unfinished | at the end, a reader or a group has not reached the end, a transaction is open, or outputs wait |
| no-work | after the last fault, no client of some kind had a success |
| never-ends | a client, or the final read, has not ended in time |
| client-failed | a client has ended too early or with an exception, although it had started |
| unhandled-error | the event loop has reported an exception that no code has handled |
"""

import asyncio
import gc
import logging
from collections import Counter
from dataclasses import dataclass, replace
from random import Random

from redbroker import Consumer, TopicPartition
from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.simulation import job_clients
from tests.simulation.job_clients import FUNCTIONS
from tests.simulation.nemesis import Nemesis
from tests.simulation.repeatable import make_repeatable
from tests.simulation.service_nemesis import ServiceNemesis
from tests.simulation.setups import Layout, Setup
from tests.simulation.world import URL, Client, Lines, World, function_of
from tests.system.faults.drawn_options import name_service
from tests.system.faults.drawn_service import describe_service
from tests.system.faults.lost_records import describe_stored_reports
from tests.system.faults.place import BURIED, COPIES, JOBS, ORDERS, PAYMENTS, RECEIPTS, TASKS
from tests.system.faults.queue_clients import bounds_of
from tests.system.faults.run import ALL, create, describe_jobs, epoch_ends, read_all
from tests.system.faults.stream_clients import find_anomalies
from tests.system.faults.verdict import Verdict

FAULTS_S = 150.0
QUIET_S = 15.0
SETTLE_S = 75.0
"""The bound for all work: a session of 45 s, the longest delay, and a jump of the clock."""
END_S = 70.0
COLLECT_S = 20.0


@dataclass(frozen=True)
class Load:
    """Clients that share a topic, which is the first one. A service has none here: it creates its own.

    rate   records per second of each writer
    setup  the servers, see `setups.py`
    """

    topics: dict[str, int]
    writers: tuple[str, ...]
    others: tuple[str, ...]
    rate: float
    setup: Setup = "replica"

    @property
    def is_service(self) -> bool:
        return not self.topics


SERVICE = Load({}, ("service-writes",), ("service-runs", "service-runs"), 5)
LOADS = {
    "groups": Load({ALL: 3}, ("sdk-writes", "engine-writes"), ("sdk-reads", "sdk-joins", "sdk-joins"), 4),
    "transactions": Load({PAYMENTS: 3, RECEIPTS: 3}, ("sdk-transactions",) * 2, ("sdk-chains", "sdk-chains"), 5),
    "handlers": Load({TASKS: 2, BURIED: 1}, ("tasks-writes",), ("sdk-handlers", "sdk-handlers"), 8),
    "queues": Load(
        {JOBS: 2}, ("jobs-writes", "delayed-writes"), ("engine-members", "engine-members", "sdk-members"), 2
    ),
    "functions": Load({FUNCTIONS: 2}, ("function-sends", "function-operates"), ("function-runs", "function-runs"), 3),
    "streams": Load({ORDERS: 4, COPIES: 4}, ("orders-writes", "events-writes"), ("streams", "streams"), 4),
    "service": SERVICE,
    "service-single": replace(SERVICE, setup="single"),
    "service-cluster": replace(SERVICE, setup="cluster"),
}


@dataclass
class Outcome:
    """The result of a run. `digest` is of its history and its Redis commands."""

    seed: int
    load: str
    verdict: Verdict
    faults: Counter[str]
    seconds: float
    commands: int
    digest: str
    history: bytes
    trace: str


def load_of(seed: int) -> str:
    """Neighbouring seeds have different loads."""
    return list(LOADS)[seed % len(LOADS)]


def preload() -> None:
    """Import most of what runs need, so that not each of them does it."""
    import redbroker.engine.assembly
    import redbroker.engine.redis.storage  # noqa: F401

    for load in LOADS.values():
        for kind in (*load.writers, *load.others):
            function_of(kind)


def simulate(seed: int, faults_s: float = FAULTS_S, *, traces: bool = False) -> Outcome:
    """Run a seed. Call it once in a process, after `preload`."""
    make_repeatable(seed)
    name = load_of(seed)
    load = LOADS[name]
    topic = name_service(seed, "virtual") if load.is_service else next(iter(load.topics))
    layout = Layout(load.setup, topic, Random(f"layout {seed}"))
    world = World(seed, layout.masters)
    world.network.trace = trace = [] if traces else None
    logging.getLogger().handlers[:] = [world]
    dice = Random(f"faults {seed}")
    nemesis = ServiceNemesis(world, dice, layout) if load.is_service else Nemesis(world, dice)
    began_s = world.machine.now_s
    collecting = world.main.create_task(collect_garbage())
    try:
        world.machine.run(world.main.create_task(direct(world, nemesis, load, topic, faults_s)))
    except Exception as error:
        world.verdict.add("never-ends" if isinstance(error, TimeoutError) else "run-failed", True, repr(error))
        logging.getLogger().handlers.clear()
        logging.exception("seed %d", seed)
    collecting.cancel()
    history = b"".join(world.lines)
    world.network.digest.update(history)
    digest = world.network.digest.hexdigest()[:16]
    seconds = world.machine.now_s - began_s
    commands = world.network.commands
    return Outcome(seed, name, world.verdict, nemesis.counts, seconds, commands, digest, history, "".join(trace or ()))


async def collect_garbage() -> None:
    """At the same moments in each run. What survives is not looked at again."""
    while True:
        await asyncio.sleep(COLLECT_S)
        gc.collect()
        gc.freeze()


async def direct(world: World, nemesis: Nemesis, load: Load, topic: str, faults_s: float) -> None:
    """All steps of a run. An anomaly that is found on the way ends it."""
    history = Lines(world, "nemesis")
    loop = world.main
    if not load.is_service:
        await create(URL, load.topics, {})
    for kind in (*load.writers, *load.others):
        world.start(kind, topic, load.topics.get(topic, 0), load.rate)
    await asyncio.sleep(3)
    end_s = loop.time() + faults_s
    while loop.time() < end_s:
        await nemesis.round()
        if not world.verdict.valid:
            return
    history.add("quiet", "ok")
    quiet_s = loop.time()
    await asyncio.sleep(QUIET_S)
    for each in world.clients:
        if each.kind in load.writers:
            each.place.stop.set()
    await asyncio.sleep(SETTLE_S)
    history.add("settled", "ok")
    for kind in dict.fromkeys((*load.writers, *load.others)):
        if not any(name.startswith(kind) and at > quiet_s for name, at in world.succeeded.items()):
            world.anomaly("no-work", kind)
    async with asyncio.timeout(END_S):
        await describe(world, load, topic)
    await stop(world, world.clients)
    history.add("ended", "ok")
    world.checker.check()
    world.jobs.check()


async def stop(world: World, clients: list[Client]) -> None:
    """Stop clients as SIGTERM does. They finish no work that is left."""
    for each in clients:
        each.place.replaced = True
        each.place.stop.set()
    for _ in range(int(END_S)):
        await asyncio.sleep(1 if clients else 0)
    for each in clients:
        world.anomaly("never-ends", each.place.name)


async def describe(world: World, load: Load, topic: str) -> None:
    """Write to the history what Redis has, and what is not done."""
    final = Lines(world, "final")
    if load.is_service:
        await describe_service(topic, URL, final)
        await describe_stored_reports(URL, final)
        return
    if topic == FUNCTIONS:
        await job_clients.describe_jobs(URL, final, world.jobs.ids())
        return
    await read_all(URL, final, load.topics)
    async with open_engine(Settings(storage_url=URL, replicas=1)) as engine:
        for name, partitions in load.topics.items():
            for number in range(partitions):
                bounds = await bounds_of(engine, await engine.topics.ensure(name), number)
                if not bounds.last_stable_offset == bounds.high_watermark == bounds.log_end_offset:
                    world.anomaly("unfinished", f"{name}:{number}: {bounds}")
        if topic == ORDERS:
            await find_anomalies(engine, final)
            for key in world.network.redis.command("KEYS", "*:outbox"):
                world.anomaly("unfinished", f"{key.decode()} has outputs")
    if topic == JOBS:
        await describe_jobs(URL, final)
    if topic in (ALL, PAYMENTS):
        await describe_readers(world, final, topic, load.topics[topic])


async def describe_readers(world: World, final: Lines, topic: str, count: int) -> None:
    """The group has committed the last record of each partition, and the reader without a group has got it."""
    group = f"{topic}-sdk"
    partitions = [TopicPartition(topic, each) for each in range(count)]
    async with Consumer(storage=URL, group_id=group) as consumer:
        committed = await consumer.committed(*partitions)
    for partition in partitions:
        log = f"{topic}:{partition.partition}"
        found = committed[partition]
        last = max(world.checker.final[log].records)
        if found is None or found.offset <= last:
            world.anomaly("unfinished", f"{group} in {log}: {found}, but the last record is {last}")
        else:
            [end] = await epoch_ends(URL, topic, [(partition.partition, found.leader_epoch)])
            final.add(
                "committed", "ok", log=log, group=group, offset=found.offset, epoch=found.leader_epoch, epoch_end=end
            )
        for reader in [each.place.name for each in world.clients if each.kind == "sdk-reads"]:
            got = [
                records[-1][0] for by, name, records in world.checker.reads if (by, name) == (reader, log) and records
            ]
            if got[-1:] != [last]:
                world.anomaly("unfinished", f"{reader} in {log}: {got[-1:]}, but the last record is {last}")
