"""Scenarios that break transactions each time, if a part of RedBroker is replaced by a wrong one.

They test the checker: it must find an anomaly with the wrong part, and none with the right one. Writes use the engine,
as workers do. Each scenario returns the checker's result for its own history.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.keys import TransactionKeys
from redbroker.engine.log.log import Append, Appended, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.transaction import COMMITTED_MAX
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import build_batch
from tests.support.any_release import open_engine
from tests.support.clusters import Cluster, a_cluster
from tests.support.servers import Server, started
from tests.system.faults.checker import Verdict, check
from tests.system.faults.history import History, payload, read_history
from tests.system.faults.place import PAYMENTS
from tests.system.faults.run import read_one, records_of
from tests.system.faults.scenarios import ALWAYS

OLDER_ENDED = b"if last > number then return 'ended' end"
STABLE = b"redis.call('HSETNX', state, 'stable', old_end)"

PARTITIONS = 2
Sabotage = Callable[[Engine], None]


def nothing(engine: Engine) -> None:
    """Leave the engine as it is."""


class Writer:
    """A transactional producer on the engine, which writes its results to the history."""

    def __init__(self, engine: Engine, topic: Topic, path: Path, name: str = "w") -> None:
        self.engine = engine
        self.topic = topic
        self.name = name
        self.history = History(path, name)
        self.numbers = itertools.count()
        self.values: dict[str, list[str]] = {}
        self.history.add("open", "ok", role="writer", acks=-1, idempotent=True, transactional=True)

    async def begin(self) -> None:
        """InitProducerId."""
        self.producer = await self.engine.transactions.init_producer(self.name, 60_000)

    async def write(self, *partitions: int) -> None:
        """Write one value to each partition, once in each transaction."""
        for partition in partitions:
            log = f"{self.topic.name}:{partition}"
            value = f"{self.name}:{log}:{next(self.numbers)}"
            self.values[log] = [value]
            self.history.add("send", "invoke", log=log, values=[value])
            batch = build_batch(
                [(0, int(time.time() * 1_000), None, payload(value), ())],
                producer_id=self.producer.id,
                producer_epoch=self.producer.epoch,
                base_sequence=0,
                transactional=True,
            )
            writes = self.engine.transactional_writes
            words = await writes.enter(self.name, self.producer, [(self.topic, partition)], add=True)
            append = Append.of(self.topic, partition, batch)._replace(transaction=words)
            (answer,) = await self.engine.log.append([append], acks=-1, timeout_ms=2_000)
            if isinstance(answer, KafkaError):
                answer = await writes.append_again(self.name, append, answer, 2_000, add=True)
            assert isinstance(answer, Appended), answer

    async def end(self, *, commit: bool = True) -> None:
        """EndTxn."""
        values = self.values
        self.values = {}
        self.history.add("transaction", "invoke", commit=commit, values=values)
        outcome = "ok" if commit else "fail"
        try:
            self.producer = await self.engine.transactions.end(self.name, self.producer, commit=commit)
        except KafkaError:
            outcome = "info"
        for log, some in values.items():
            self.history.add("send", outcome, log=log, values=some, offsets=[None] * len(some))


async def poll(engine: Engine, topic: Topic, partition: int, path: Path) -> None:
    """Read a partition once with read_committed."""
    (result,) = await engine.log.read([Read(topic, partition, 0, 1 << 20, committed=True)], max_bytes=1 << 20)
    assert isinstance(result, ReadResult)
    history = History(path, "r")
    history.add("open", "ok", role="reader", mode="assign")
    history.add("poll", "ok", log=f"{topic.name}:{partition}", records=list(records_of(result)))


async def judged(engine: Engine, topic: Topic, path: Path) -> Verdict:
    """Read what remains, and check the history."""
    for partition in range(topic.partitions):
        await read_one(engine.log, topic, partition, History(path, "final"), committed=True)
    return check(read_history(path))


async def late_marker(path: Path) -> Verdict:
    """The marker of a committed transaction arrives again while the next one is open, which is aborted then."""
    with started([server := Server()]):
        async with open_engine(Settings(storage_url=server.url, replicas=0)) as engine:
            topic = await engine.topics.create(PAYMENTS, 1)
            writer = Writer(engine, topic, path)
            await writer.begin()
            await writer.write(0)
            await writer.end()
            first = await engine.transactions.get("w")
            assert first is not None
            assert first.marker is not None
            await writer.write(0)
            markers: Any = engine.transactions._markers
            await markers.end("w", [(topic, 0)], first.marker, first.number, commits=True, now_ms=1)
            await poll(engine, topic, 0, path)
            await writer.end(commit=False)
            return await judged(engine, topic, path)


# --- a worker is killed after its first marker ----------------------------------------------------------------------


def first_marker_only(engine: Engine, *, completes: bool) -> None:
    """Let the worker write only the marker of partition 0. With `completes`, the transaction is complete then."""
    markers: Any = engine.transactions._markers
    partitions_of = markers._resolve_partitions
    write = markers.write

    async def first(transaction: Any) -> Any:
        return [each for each in await partitions_of(transaction) if each[1] == 0]

    async def written(*words: Any) -> None:
        await write(*words)
        if not completes:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)

    markers._resolve_partitions = first
    markers.write = written


async def killed_between_markers(path: Path, *, completes: bool) -> Verdict:
    """A worker is killed between two markers, and others continue. `completes`: it stored first that it was done.

    Later transactions use only the other partition, until the coordinator has forgotten this one.
    """
    with started([server := Server()]):
        settings = Settings(storage_url=server.url, replicas=0)
        async with open_engine(settings) as engine:
            topic = await engine.topics.create(PAYMENTS, PARTITIONS)
            writer = Writer(engine, topic, path)
            await writer.begin()
            first_marker_only(engine, completes=completes)
            await writer.write(0, 1)
            await writer.end()
            await asyncio.sleep(0.3)  # a completed transaction is stored a moment later
        async with open_engine(settings) as engine:
            writer.engine, writer.topic = engine, await engine.topics.ensure(PAYMENTS)
            for _ in range(COMMITTED_MAX + 1):
                await writer.write(0)
                await writer.end()
            await writer.write(1)
            await writer.end()
            return await judged(engine, writer.topic, path)


# --- the master of the coordinator is lost ---------------------------------------------------------------------------


def without_copies(engine: Engine) -> None:
    """Do not wait until all copies have a decision."""

    class Impatient:
        async def write(self, storage: Any, operation: str, keys: Any, args: Any, **_: Any) -> Any:
            return await storage.run(script(operation), keys, args)

    transactions: Any = engine.transactions
    transactions._durability = Impatient()


async def coordinator_lost(folder: Path, *sabotages: Sabotage) -> list[Verdict]:
    """The replica of a coordinator misses a decision, and is promoted. Returns the result for each sabotage.

    The worker is killed after its first marker. Another one asks the promoted replica for the outcome.
    """
    with a_cluster(3, 1, *ALWAYS) as cluster:
        settings = Settings(storage_url=cluster.url, replicas=1, storage_timeout_ms=1_500, storage_retry_ms=100)
        master = cluster.nodes[0]
        replica = cluster.replica_of(master)
        ids = (each for each in map("w{}".format, itertools.count()) if coordinator(cluster, each) is master)
        elsewhere = (each for each in map("t{}".format, itertools.count()) if master not in masters(cluster, each))
        writers = []
        async with contextlib.AsyncExitStack() as stack:
            for sabotage in sabotages:
                engine = await stack.enter_async_context(open_engine(settings))
                topic = await engine.topics.create(next(elsewhere), PARTITIONS)
                first_marker_only(engine, completes=False)
                sabotage(engine)
                writers.append(Writer(engine, topic, folder / topic.name, next(ids)))
                await writers[-1].begin()
                await writers[-1].write(*range(PARTITIONS))
            replica.stop()
            await asyncio.gather(*(writer.end() for writer in writers))
        for server in (master, replica):  # a paused server would read the writes that are in its socket
            server.kill()
        replica.start()
        replica.command("CLUSTER", "FAILOVER", "TAKEOVER")
        cluster.heal()
        verdicts = []
        async with open_engine(settings) as engine:
            for writer in writers:
                writer.engine, writer.topic = engine, await engine.topics.ensure(writer.topic.name)
                await writer.begin()
                verdicts.append(await judged(engine, writer.topic, folder / writer.topic.name))
        return verdicts


def coordinator(cluster: Cluster, name: str) -> Server:
    """The master that stores a transactional id."""
    return cluster.master_of(key_slot(TransactionKeys("rb", name).transaction))


def masters(cluster: Cluster, topic: str) -> list[Server]:
    """The masters of a topic's partitions."""
    return [cluster.master_of(key_slot(b"rb:{%s:%d}:log" % (topic.encode(), each))) for each in range(PARTITIONS)]
