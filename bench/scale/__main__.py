"""Runs one real worker, and then one app, in a large cluster, and prints what each step costs.

The masters, topics, groups and transactional ids are real. The other workers are only registered, and never time out:
`worker_timeout_ms` is an hour.
The commands of the worker are recorded and replayed. Their cost for the masters is multiplied by the number of workers.
"stall" is the longest time for which the process served nothing else. One worker is a sample: rows that depend on its
partitions and groups, such as scrapes, vary if it has few.
"""

import argparse
import asyncio
import contextlib
import logging
import math
import multiprocessing
import os
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from statistics import fmean

import orjson
import uvloop

from bench.contenders import valkey_binary
from bench.frames import compact, flexible_request
from bench.scale.masters import Load, Master, cluster
from bench.servers import resident_megabytes
from redbroker.app.wiring.engine import open_engine
from redbroker.base.types import split_into_chunks
from redbroker.broker.quotas import EXCHANGE_S
from redbroker.broker.server import serving
from redbroker.broker.shared_settings import hash_shared_settings
from redbroker.cli.wiring import BROKER_EXTENSIONS
from redbroker.engine import Engine
from redbroker.engine.groups.maintenance import REFRESH_S
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.demands import exchange_demands
from redbroker.engine.metadata.features import PUBLISHED_LEVELS
from redbroker.engine.metadata.list_copy import SPREAD, whole_list_s
from redbroker.engine.metadata.workers import NODES_MAX
from redbroker.engine.scripts import script
from redbroker.security.listeners import load_checked_listeners
from redbroker.settings.config import Settings

TOPIC_PARTITIONS = 100
AT_ONCE = 100
TURN_S = 0.005
IDLE_TURN_S = 0.05
HEARTBEATS = 200
REPLAYED = 200
"""Commands for each master, at least. Ten times as many for the one with the metadata: the others are averaged."""
PAUSE_S = 0.0004
"""Between replayed polls: about as much as between those of 1,000 workers. Other commands come in bursts."""
SETTLE_S = 2.0
"""Maintenance follows a change of the workers within this time."""
OF_OTHERS = {script("register_worker").sha, script("deregister_worker").sha}
ROW = "{:<34}{:>9}{:>10} |{:>9}{:>10}{:>9} |{:>9}{:>10}{:>9}"


class Simulation:
    """A cluster, and the steps of one process in it."""

    def __init__(self, masters: list[Master], sizes: argparse.Namespace) -> None:
        self._masters = masters
        self._sizes = sizes
        self._settings = Settings(
            storage_url=f"redis://127.0.0.1:{masters[0].port}",
            port=0,
            http_port=None,
            worker_timeout_ms=3_600_000,
            storage_timeout_ms=120_000,
        )
        self._keys = MetaKeys(self._settings.key_prefix)

    async def fill(self) -> None:
        """Store the topics, groups, transactional ids and other workers."""
        sizes = self._sizes
        async with open_engine(self._settings) as engine:
            await each_of(range(1, sizes.workers), lambda number: self._register(engine, number))
            for number in range(max(1, sizes.partitions // TOPIC_PARTITIONS)):
                await engine.topics.create(f"topic-{number}", TOPIC_PARTITIONS)
            commits = [Commit("topic-0", 0, 0)]
            await each_of(range(sizes.groups), lambda number: engine.offsets.commit(f"group-{number}", commits))
            await each_of(range(sizes.ids), lambda number: engine.transactions.init_producer(f"id-{number}", 60_000))

    async def worker(self) -> None:
        """Measure a worker."""
        async with open_engine(self._settings) as engine, serving(engine, self._settings, BROKER_EXTENSIONS) as server:
            async with self._step("start, first round of retention", engine):
                await asyncio.gather(engine.janitor.trim(), asyncio.sleep(SETTLE_S))
            await self._idle("idle worker, per second", engine)
            async with self._step("one heartbeat", engine, per=HEARTBEATS):
                for _ in range(HEARTBEATS):
                    await engine.workers.refresh()
            await self._whole_lists(engine)
            async with self._step("round of retention", engine):
                await engine.janitor.trim()
            async with self._step("scrape of metrics", engine):
                await server.exporter.render()
            for name, topic in (("one topic", "topic-0"), ("all topics", None)):
                for turn in ("first", "again"):
                    async with self._step(f"Metadata, {name}, {turn}", engine, replay=False):
                        await metadata(server.port, topic)
            for name, change in (("a worker leaves", self._deregister), ("a worker joins", self._register)):
                live = engine.workers.live()
                async with self._step(name, engine, change=change):
                    while engine.workers.live() is live:  # noqa: ASYNC110 - there is no event for this
                        await asyncio.sleep(TURN_S)
                async with self._step("  then maintenance and retention", engine, replay=False):
                    await asyncio.gather(engine.janitor.trim(), asyncio.sleep(SETTLE_S))
            async with self._step("Metadata, all topics, after that", engine, replay=False):
                await metadata(server.port, None)
            await self._quotas(engine)

    async def app(self) -> None:
        """Measure a process that uses the SDK."""
        async with open_engine(self._settings) as engine:
            await asyncio.sleep(SETTLE_S)
            await self._idle("idle app, per second", engine)

    async def _idle(self, name: str, engine: Engine) -> None:
        megabytes = resident_megabytes(os.getpid())
        async with self._step(name, engine, per=self._sizes.idle_seconds, least=REPLAYED // 2, pause_s=PAUSE_S):
            await asyncio.sleep(self._sizes.idle_seconds)
        print(f"  it has {megabytes:.0f} MB")

    async def _whole_lists(self, engine: Engine) -> None:
        """Idle workers do this, too, but too rarely for `_idle`."""
        sizes = self._sizes
        for name, key, size in (
            ("groups", self._keys.groups, sizes.groups),
            ("ids", self._keys.transactional_ids, sizes.ids),
        ):
            interval_s = max(
                REFRESH_S * engine.workers.interval_multiplier(), whole_list_s(size, sizes.workers) * fmean(SPREAD)
            )
            async with self._step(f"  list of all {name}, per second", engine, per=interval_s, least=2):
                await engine.storage.call(key, "HGETALL", key)

    async def _quotas(self, engine: Engine) -> None:
        """Every worker needs more of one quota than it gets. The others report that once, and never expire."""
        key = self._keys.demands
        demands = {"producer_byte_rate:user": math.inf}
        stored = b"%d %b" % (1000 * (time.time() + 3600), orjson.dumps(demands))
        others = (each.node_id for each in engine.workers.live() if each.node_id != engine.workers.node_id)
        await engine.storage.call(key, "HSET", key, *(word for node_id in others for word in (node_id, stored)))
        pause_s = EXCHANGE_S * engine.workers.interval_multiplier()
        count = self._sizes.workers // 2
        async with self._step("all share a quota, per second", engine, per=count * pause_s, pause_s=PAUSE_S):
            await engine.storage.call(key, "DEL", self._keys.demand_totals)  # they expire once in so many calls
            for _ in range(count):
                await exchange_demands(engine.storage, self._keys, engine.workers.node_id, demands, pause_s)

    @contextlib.asynccontextmanager
    async def _step(
        self,
        name: str,
        engine: Engine,
        *,
        per: float = 1,
        replay: bool = True,
        least: int = REPLAYED,
        pause_s: float = 0,
        change: Callable[[Engine, int], Awaitable[object]] | None = None,
    ) -> AsyncIterator[None]:
        """Print what the block costs this process, and what it would cost the masters if all workers did it.

        `change` is what another worker does first.
        """
        first_port = engine.storage.master_of(self._keys.workers).port
        masters = [each for each in self._masters if replay and (change is None or each.port == first_port)]
        for master in masters:
            master.record()
        turns = [0.0]
        watching = asyncio.create_task(watch(turns, TURN_S if per == 1 else IDLE_TURN_S))
        await asyncio.sleep(0)
        began_s = time.process_time()
        if change is not None:
            await change(engine, 1)
        yield
        cpu_s = time.process_time() - began_s
        await asyncio.sleep(2 * TURN_S)
        watching.cancel()
        for master in masters:
            master.mark_end()
        cells = [f"{1000 * cpu_s / per:.1f}", f"{1000 * max(turns):.0f}"]

        def replayed(master: Master) -> tuple[Load, Load]:
            return master.replay(OF_OTHERS, least * (10 if master.port == first_port else 1), pause_s)

        loads = await asyncio.to_thread(lambda: {master.port: replayed(master) for master in masters})
        opened = mean_of(new for _, new in loads.values())  # each process connects to other masters, at random
        for is_first in (True, False):
            kept = mean_of(old for port, (old, _) in loads.items() if (port == first_port) == is_first)
            totals = [(old + new) * self._sizes.workers / per for old, new in zip(kept, opened, strict=False)]
            cells += [f"{totals[0]:.0f}", f"{totals[1] / 1e6:.1f}", f"{1000 * totals[2]:.0f}"] if kept else [""] * 3
        print(ROW.format(name, *cells), flush=True)

    def _register(self, engine: Engine, number: int) -> Awaitable[object]:
        keys = self._keys
        host = f"worker-{number}.invalid"
        listeners = load_checked_listeners(self._settings)
        names = (keys.workers, keys.nodes, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent)
        described = (
            [(listeners[0].name, host, 9092)],
            hash_shared_settings(self._settings, listeners),
            dict(PUBLISHED_LEVELS),
        )
        arguments = (host, 9092, "", number, NODES_MAX, *map(orjson.dumps, described))
        return engine.storage.run(script("register_worker"), names, arguments)

    def _deregister(self, engine: Engine, number: int) -> Awaitable[object]:
        keys = self._keys
        address = f"worker-{number}.invalid:9092"
        names = (keys.workers, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent)
        node_id = next(each.node_id for each in engine.workers.live() if str(each) == address)
        return engine.storage.run(script("deregister_worker"), names, (node_id, number, address))


def mean_of(loads: Iterable[Load]) -> list[float]:
    """The mean of each field. Empty without loads."""
    return [fmean(each) for each in zip(*loads, strict=True)]


async def each_of(numbers: Iterable[int], call: Callable[[int], Awaitable[object]]) -> None:
    """Call for each number, `AT_ONCE` at a time."""
    for some in split_into_chunks([*numbers], AT_ONCE):
        await asyncio.gather(*map(call, some))


async def watch(turns: list[float], pause_s: float) -> None:
    """Note the longest CPU time for which the event loop runs no other task."""
    while True:
        began_s = time.process_time()
        await asyncio.sleep(pause_s)
        turns[0] = max(turns[0], time.process_time() - began_s)


async def metadata(port: int, topic: str | None) -> None:
    """Send a Metadata request of version 12, and read the response. None means all topics."""
    topics = b"\x00" if topic is None else b"\x02" + bytes(16) + compact(topic.encode()) + b"\x00"
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        writer.write(flexible_request(3, 12, topics + b"\x00\x00"))
        (size,) = struct.unpack(">i", await reader.readexactly(4))
        await reader.readexactly(size)


def main() -> None:
    """Run each part in a process of its own, so that its memory can be measured."""
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__)
    for name, default in (
        ("masters", 100),
        ("workers", 1_000),
        ("partitions", 100_000),
        ("groups", 10_000),
        ("ids", 10_000),
        ("idle-seconds", 40),
    ):
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    sizes = parser.parse_args()
    if min(sizes.masters, sizes.workers - 1, sizes.idle_seconds) < 1:
        parser.error("it needs at least 1 master, 2 workers and 1 idle second")
    logging.basicConfig(level=logging.ERROR)
    binary = valkey_binary()
    if binary is None:
        parser.error("Valkey is not installed. fix: run `make .venv/.bench`")
    with cluster(binary, sizes.masters) as masters:
        simulation = Simulation(masters, sizes)
        print(f"{'':<34}{'one process':>19} |{'master with metadata':>28} |{'other master':>28}")
        print(ROW.format("", "CPU ms", "stall ms", *("commands", "MB sent", "CPU ms") * 2), flush=True)
        for part in (simulation.fill, simulation.worker, simulation.app):
            process = multiprocessing.get_context("fork").Process(target=lambda part=part: uvloop.run(part()))
            process.start()
            process.join()
            if process.exitcode:
                raise SystemExit(process.exitcode)


if __name__ == "__main__":
    main()
