"""A handler commits where `auto_offset_reset` has put it, once the records before that position are done."""

import asyncio
import time
from collections import defaultdict
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection, RedBroker
from redbroker.engine.groups.offsets import Commit
from tests.client.conftest import connection as connection
from tests.support.apps import instance_of
from tests.support.reading import FIRST, append, committed, orders
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

MODES = [{}, {"exactly_once": True}, {"batch": 1}, {"dlq": "dead"}]


class Service:
    """An app whose handler notes each value in `started`, and ends when the gate of that value is set."""

    def __init__(self, connection: Connection, **options: Any) -> None:
        self.app = RedBroker(connection)
        self.started = list[str]()
        self.gates = defaultdict[str, asyncio.Event](asyncio.Event)

        @self.app.topic("orders", value=str).subscribe(group="g", drain_s=1, **options)
        async def handle(value: Any) -> None:
            name = value[0] if "batch" in options else value
            self.started.append(name)
            await self.gates[name].wait()

    async def overtake(self, connection: Connection, end_offset: int) -> None:
        """Append two records up to `end_offset`, delete the first before it is read, and wait for the reset."""
        topic = connection.engine.topics.get("orders")
        consumer = instance_of(self.app).handlers[0].consumer
        consumer.pause(FIRST)
        await append(connection, topic, b"deleted")
        await append(connection, topic, b"skipped")
        await connection.engine.log.trim([(topic, 0, end_offset - 1)])
        consumer.resume(FIRST)
        await until(lambda: consumer.polled_to(FIRST) == end_offset)


@pytest.mark.slow
@pytest.mark.parametrize("options", MODES)
@pytest.mark.parametrize(("policy", "position"), [("earliest", 1), ("by_duration:PT1H", 2), ("latest", 3)])
async def test_a_deleted_offset_is_reset_only_once(
    connection: Connection, caplog: pytest.LogCaptureFixture, options: dict[str, Any], policy: str, position: int
) -> None:
    topic = await orders(connection)
    await append(connection, topic, b"deleted", b"old", at_ms=int(time.time() * 1000) - 2 * 3_600_000)
    await append(connection, topic, b"recent", at_ms=int(time.time() * 1000))
    await connection.engine.offsets.commit("g", [Commit("orders", 0, 0, -1, "")])
    await connection.engine.log.trim([(topic, 0, 1)])
    service = Service(connection, auto_offset_reset=policy, **options)
    async with service.app:
        await asyncio.sleep(2)
        assert await committed(connection, "g") == {FIRST: position}
    assert f"reading continues at offset {position}." in caplog.text
    if policy == "earliest":
        assert "skipped" not in caplog.text
    else:
        assert f"The records from 1 to {position - 1} still exist, and are skipped." in caplog.text

    await append(connection, topic, b"meanwhile")
    for name in ("old", "recent", "meanwhile"):
        service.gates[name].set()
    async with service.app:
        await until(lambda: "meanwhile" in service.started)
    assert caplog.text.count("were deleted") == 1


@pytest.mark.parametrize("policy", ["earliest", "by_duration:PT1H", "latest"])
async def test_an_offset_after_the_end_is_replaced_with_one_commit(connection: Connection, policy: str) -> None:
    await orders(connection)
    offsets = connection.engine.offsets
    await offsets.commit("g", [Commit("orders", 0, 100, -1, "")])
    with mock.patch.object(offsets, "commit", wraps=offsets.commit) as commit:
        async with Service(connection, auto_offset_reset=policy).app:
            await asyncio.sleep(2)
    assert await committed(connection, "g") == {FIRST: 0}
    assert commit.call_count == 1


@pytest.mark.parametrize("options", [*MODES, {"parallel_by_key": 4}])
async def test_each_reset_is_committed_when_the_records_before_it_are_done(
    connection: Connection, options: dict[str, Any]
) -> None:
    topic = await orders(connection)
    service = Service(connection, auto_offset_reset="latest", **options)
    async with service.app:
        await until(lambda: committed(connection, "g"))
        executor = instance_of(service.app).handlers[0].executor
        await append(connection, topic, b"first")
        await until(lambda: executor.in_flight == 1)
        await service.overtake(connection, end_offset=3)
        await append(connection, topic, b"second")
        await until(lambda: executor.in_flight == 2)
        await service.overtake(connection, end_offset=6)
        await asyncio.sleep(1)
        assert await committed(connection, "g") == {FIRST: 0}

        service.gates["first"].set()
        await asyncio.sleep(1)
        assert await committed(connection, "g") == {FIRST: 3}

        asyncio.get_running_loop().call_later(0.5, service.gates["second"].set)  # during the stop
    assert await committed(connection, "g") == {FIRST: 6}


@pytest.mark.parametrize("options", MODES)
async def test_a_stop_does_not_commit_a_reset_after_an_unfinished_record(
    connection: Connection, options: dict[str, Any]
) -> None:
    topic = await orders(connection)
    service = Service(connection, auto_offset_reset="latest", **options)
    async with service.app:
        await until(lambda: committed(connection, "g"))
        await append(connection, topic, b"first")
        await until(lambda: service.started)
        await service.overtake(connection, end_offset=3)
    assert await committed(connection, "g") == {FIRST: 0}
