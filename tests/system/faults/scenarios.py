"""Scenarios that lose records each time, for each level of acks and each Redis setting.

They test the checker, and measure the table of loss windows. Each returns the checker's result for its own history.
Writes use the engine, as workers do.

    master ── replica(s)      a replica is paused: it misses the next writes
      ╳         │             the master and the other replicas are killed
                ▼             the paused replica is promoted, and the log is read from it
"""

import asyncio
import contextlib
import itertools
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import redis

from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.scripts import Script
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import build_batch
from tests.support.any_release import open_engine
from tests.support.clusters import a_cluster
from tests.support.lua_files import all_scripts
from tests.support.servers import Server, started, wait_until
from tests.support.storages import make_script
from tests.system.faults.apart import a_network
from tests.system.faults.checker import Verdict, check
from tests.system.faults.history import History, payload, read_history
from tests.system.faults.run import read_one
from tests.system.faults.world import joined, party_of

TOPIC = "t"
SETTLED = 20
BURST = 200
ALWAYS = ("--appendonly", "yes", "--appendfsync", "always")
EVERYSEC = ("--appendonly", "yes", "--appendfsync", "everysec")
MEMORY = ("--appendonly", "no")
STRACE = shutil.which("strace")

EPOCH_CHECK = b"if rid == stored_rid then"
DUPLICATE_TOUCH = b"if duplicates > 0 then redis.call('HINCRBY', state, 'duplicates', duplicates) end"


class Writer:
    """An idempotent producer on the engine, which writes its results to the history."""

    def __init__(self, path: Path, name: str, producer_id: int, claims: int = -1) -> None:
        """`claims` is the level of acks that the checker assumes, whatever level is used."""
        self.history = History(path, name)
        self.producer_id = producer_id
        self.numbers = itertools.count()
        self.history.add("open", "ok", role="writer", acks=claims, idempotent=True)

    def batch(self) -> tuple[str, bytes]:
        """The next value and its batch."""
        number = next(self.numbers)
        value = f"{self.history.by}:{TOPIC}:0:{number}"
        self.history.add("send", "invoke", log=f"{TOPIC}:0", values=[value])
        record = (0, int(time.time() * 1_000), None, payload(value), ())
        return value, build_batch([record], producer_id=self.producer_id, producer_epoch=0, base_sequence=number)

    async def burst(self, engine: Engine, topic: Topic, count: int, acks: int, timeout_ms: int = 2_000) -> None:
        """Send several at once."""
        await self.send(engine, topic, [self.batch() for _ in range(count)], acks, timeout_ms)

    async def send(
        self, engine: Engine, topic: Topic, made: list[tuple[str, bytes]], acks: int, timeout_ms: int = 2_000
    ) -> None:
        """Send batches, which may be duplicates, and write the results to the history."""
        appends = [Append.of(topic, 0, batch) for _, batch in made]
        answers = await engine.log.append(appends, acks=acks, timeout_ms=timeout_ms)
        for (value, _), answer in zip(made, answers, strict=True):
            log = f"{TOPIC}:0"
            values = [value]
            if isinstance(answer, Appended):
                epochs = [] if answer.duplicate else [answer.leader_epoch]
                self.history.add("send", "ok", log=log, values=values, offsets=[answer.base_offset], epochs=epochs)
            else:
                self.history.add("send", "info", log=log, values=values, error=str(answer))


def an_engine(server: Server, replicas: int, min_insync: int | None = None) -> Any:
    """An engine with a short timeout for servers that are down."""
    url = f"redis://{server.address}"
    return open_engine(
        Settings(storage_url=url, replicas=replicas, min_insync_replicas=min_insync, storage_retry_ms=100)
    )


async def judged(url: str, path: Path) -> Verdict:
    """Read the remaining log and check the history."""
    async with open_engine(Settings(storage_url=url, replicas=0)) as engine:
        history = History(path, "final")
        await read_one(engine.log, await engine.topics.ensure(TOPIC), 0, history)
        history.close()
    return check(read_history(path))


@contextlib.asynccontextmanager
async def a_shard(replicas: int, *options: str) -> AsyncIterator[list[Server]]:
    """A master and its replicas, in sync."""
    master = Server(*options)
    others = [Server("--replicaof", f"127.0.0.1 {master.port}", *options) for _ in range(replicas)]
    with started([master, *others]):
        for index in range(replicas):
            wait_until(lambda index=index: "state=online" in master.info(f"slave{index}"), what="replica connects")  # type: ignore[misc]
        for each in others:
            # After a full resync, a replica acknowledges writes before its own append-only file exists. Wait for the
            # file.
            wait_until(lambda each=each: settled(each), what="the replica's file is written")  # type: ignore[misc]
        yield [master, *others]


def settled(server: Server) -> bool:
    """Whether no AOF rewrite is active or scheduled."""
    return server.info("aof_rewrite_in_progress") == server.info("aof_rewrite_scheduled") == "0"


# --- a replica without the records is promoted -------------------------------------------------------------------


async def stale_replica_promoted(
    path: Path, *, acks: int, replicas: int = 1, min_insync: int | None = None, sabotage: str = ""
) -> Verdict:
    """The scenario drawn above. With acks=all and all copies, nothing is acknowledged while the replica is paused."""
    async with a_shard(replicas, *ALWAYS) as (master, stale, *others):
        async with an_engine(master, replicas, min_insync) as engine, an_engine(master, replicas, min_insync) as other:
            topic = await engine.topics.create(TOPIC, 1)
            await other.topics.find(TOPIC)
            writer = Writer(path, "w", engine.new_producer_id())
            await writer.burst(engine, topic, SETTLED, -1)
            if sabotage == "wait-elsewhere":
                wait_elsewhere(engine, master)
            stale.stop()
            made = [writer.batch() for _ in range(BURST)]
            await writer.send(engine, topic, made, acks, 5_000 if min_insync else 300)
            if acks == -1 and min_insync is None:
                # Rejected because a replica is missing, which is correct. The client sends the last batch to another
                # worker.
                await writer.send(other, topic, made[-5:], acks, 300)
            # Kill the paused one, too: otherwise it would read the writes that are in its socket.
            for server in (master, *others, stale):
                server.kill()
        stale.start()
        stale.command("REPLICAOF", "NO", "ONE")
        async with an_engine(stale, 0) as engine:
            topic = await engine.topics.ensure(TOPIC)
            await Writer(path, "later", engine.new_producer_id()).burst(engine, topic, SETTLED, 1)
        return await judged(stale.url, path)


async def killed_and_promoted(path: Path, *, acks: int) -> Verdict:
    """kill -9 directly after a burst, and a replica in sync is promoted."""
    async with a_shard(1, *ALWAYS) as (master, replica):
        async with an_engine(master, 1) as engine:
            topic = await engine.topics.create(TOPIC, 1)
            writer = Writer(path, "w", engine.new_producer_id())
            for _ in range(20):
                await writer.burst(engine, topic, BURST // 20, acks)
            master.kill()
        replica.command("REPLICAOF", "NO", "ONE")
        return await judged(replica.url, path)


async def left_in_a_minority(path: Path, *, acks: int) -> Verdict:
    """An isolated master accepts writes until it detects its isolation; its replica is promoted."""
    with a_network() as network:

        def known(nodes: list[Server]) -> None:
            for node in nodes:
                node.group = joined(network, party_of(node))

        with a_cluster(3, 1, *ALWAYS, prepare=known) as cluster:
            settings = Settings(storage_url=cluster.url, replicas=1, storage_retry_ms=100)
            async with open_engine(settings) as engine:
                topic = await engine.topics.create(TOPIC, 1)
                writer = Writer(path, "w", engine.new_producer_id())
                await writer.burst(engine, topic, SETTLED, -1)
                master = cluster.master_of(key_slot(b"rb:{%s:0}:log" % TOPIC.encode()))
                replica = cluster.replica_of(master)
                network.cut([party_of(master)], [party_of(node) for node in cluster.nodes if node is not master])
                await writer.burst(engine, topic, BURST, acks, 300)
            wait_until(lambda: replica.command("ROLE")[0] == b"master", 30, "the replica is promoted")
            assert master.command("ROLE")[0] == b"master"
            network.repair()
            wait_until(cluster.healthy, 30, "cluster heals")
            return await judged(cluster.url, path)


# --- a server that comes back with less ----------------------------------------------------------------------------


async def killed_and_restarted(path: Path, options: tuple[str, ...], *, acks: int) -> Verdict:
    """kill -9 directly after a burst, and a restart with the same folder before a replica is promoted.

    The replica has all records, but loses them in the full resync with its master. strace delays fsync like a slow
    disk, so that everysec loses records every time.
    """
    async with a_shard(1, *options) as (master, replica):
        async with an_engine(master, 1) as engine:
            topic = await engine.topics.create(TOPIC, 1)
            writer = Writer(path, "w", engine.new_producer_id())
            with slow_fsync(master) if options == EVERYSEC else contextlib.nullcontext():
                await writer.burst(engine, topic, SETTLED, acks, 5_000)
                if options == EVERYSEC:
                    await asyncio.sleep(1.2)  # the next fsync has started and will not end
                    await writer.burst(engine, topic, SETTLED, acks, 5_000)
                    await asyncio.sleep(0.2)
                await writer.burst(engine, topic, BURST, acks, 5_000)
                master.kill()
        master.start()
        wait_until(lambda: "state=online" in master.info("slave0"), 30, "replica connects again")
        wait_until(lambda: replica.info("master_link_status") == "up", 30, "replica is in step again")
        return await judged(master.url, path)


@contextlib.contextmanager
def slow_fsync(server: Server, seconds: float = 3.0) -> Iterator[None]:
    """Delay every fsync of a server with strace, like a busy disk."""
    assert server.process and STRACE
    delay = f"inject=fdatasync,fsync:delay_enter={int(seconds * 1e6)}"
    words = [STRACE, "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync,fsync", "-e", delay]
    tracer = subprocess.Popen([*words, "-p", str(server.process.pid)], stderr=subprocess.DEVNULL)
    status = Path(f"/proc/{server.process.pid}/status")
    wait_until(lambda: f"TracerPid:\t{tracer.pid}" in status.read_text(), 5, "strace attaches")
    try:
        yield
    finally:
        tracer.terminate()
        tracer.wait(10)


# --- sabotage ------------------------------------------------------------------------------------------------------


def wait_elsewhere(engine: Engine, master: Server) -> None:
    """Send WAIT on another connection, where it covers no write, as a connection pool would do."""
    storage: Any = engine.storage

    def wait(replicas: int) -> int:
        with redis.Redis(port=master.port) as client:
            return int(client.execute_command("WAIT", replicas, 100))

    async def acked(named: Script, keys: Any, words: Any, *, replicas: int, **_: Any) -> tuple[Any, int]:
        return await storage.run(named, keys, words), await asyncio.to_thread(wait, replicas)

    storage.run_acked = lambda *words, **named: asyncio.ensure_future(acked(*words, **named))


@contextlib.contextmanager
def patched_scripts(line: bytes, instead: bytes) -> Iterator[None]:
    """Replace a line in every script that has it."""
    hit = [each for each in all_scripts() if line in each.source]
    assert hit, f"no script has the line {line!r}"
    before = [(each, each.source, each.sha) for each in hit]
    try:
        for each in hit:
            other = make_script(each.name, each.source.replace(line, instead).decode())
            object.__setattr__(each, "source", other.source)
            object.__setattr__(each, "sha", other.sha)
        yield
    finally:
        for each, source, sha in before:
            object.__setattr__(each, "source", source)
            object.__setattr__(each, "sha", sha)
