"""A full topic is processed by several processes. A killed one changes no result, and memory stays bounded."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import orjson
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.types import split_into_chunks
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Bounds
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.features.streams.flows import END, WITHIN_MS, Event, flows_app
from tests.support.servers import Server
from tests.support.stream_process import StreamProcess
from tests.support.streams import until_settled
from tests.support.waiting import until
from tests.system.faults.stream_clients import wrong_results

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

RECORDS = 200_000
PROCESS_MB = 250


def all_events() -> Iterator[Event]:
    """Events of a week. Each hour, another partition has none."""
    dice = Random(1)
    time_ms = 1_700_000_000_000
    for number in range(RECORDS):
        time_ms += dice.randrange(1, 6_000)
        partition = (time_ms // 3_600_000 + dice.randrange(3)) % 4
        yield Event(time_ms, dice.choice("ab"), partition, f"{dice.randrange(3)}-{number // 100}")
    yield from (Event(time_ms + 10 * WITHIN_MS, kind, partition, END) for kind in "ab" for partition in range(4))


async def fill(engine: Engine, events: list[Event]) -> None:
    """Append all events to their partitions."""
    topic = await engine.topics.create("events", 4, {"retention.ms": "-1"})
    for partition in range(4):
        for some in split_into_chunks([each for each in events if each.partition == partition], 1_000):
            records = [
                Record(place, each.time_ms, None, orjson.dumps([*each.value, each.kind]))
                for place, each in enumerate(some)
            ]
            [result] = await engine.log.append(
                [Append.of(topic, partition, build_batch(records))], acks=-1, timeout_ms=5_000
            )
            assert not isinstance(result, Exception)


async def has_results(engine: Engine, count: int) -> bool:
    """Whether the stream joined with a table has so many results."""
    if (topic := engine.topics.get("rows")) is None:
        return False
    found = await engine.log.bounds([(topic, each) for each in range(topic.partitions)])
    return sum(each.log_end_offset for each in found if isinstance(each, Bounds)) >= count


def memory_mb(process: StreamProcess) -> int:
    """The most memory that a process has used."""
    [line] = [each for each in Path(f"/proc/{process.process.pid}/status").read_text().splitlines() if "VmHWM" in each]
    return int(line.split()[1]) >> 10


async def test_a_replay_in_three_processes(valkey: Server) -> None:
    events = list(all_events())
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        await fill(engine, events)
        processes = [StreamProcess(valkey.url, "tests.features.streams.flows") for _ in range(3)]
        try:
            wanted = sum(each.kind == "a" for each in events)
            await until(lambda: has_results(engine, wanted // 3), 120)
            processes.pop(0).kill()
            processes.append(StreamProcess(valkey.url, "tests.features.streams.flows"))
            await until(lambda: has_results(engine, wanted), 120)
            most_mb = [memory_mb(each) for each in processes]
        finally:
            for each in processes:
                each.kill()
        async with flows_app(valkey.url) as app:
            await until_settled(app)
        assert not [wrong async for wrong in wrong_results(engine)]
    assert max(most_mb) < PROCESS_MB
