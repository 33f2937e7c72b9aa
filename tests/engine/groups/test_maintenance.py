"""No request sees a member whose session has ended, although the regular check has not run yet."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.engine.groups import maintenance
from redbroker.engine.keys import GroupKeys
from redbroker.machines.streams.heartbeat import StreamsHeartbeat
from redbroker.machines.streams.topology import Topology
from tests.kafka_clients.share_groups.scenes import ANSWERS, existing
from tests.kafka_clients.test_share_members_like_kafka import DIFFERENT, KAFKA
from tests.kafka_clients.transactions.stage import Stage
from tests.support.engines import engine_on
from tests.support.members import Member
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.wire_client import WireClient, _structs
from tests.support.worker import DirectWorker

REQUESTS = (
    "ShareGroupHeartbeat, join",
    "ShareGroupDescribe",
    "ConsumerGroupHeartbeat, join",
    "ConsumerGroupDescribe",
    "JoinGroup",
    "DescribeGroups",
    "OffsetCommit v9",
    "OffsetDelete",
    "AlterShareGroupOffsets",
    "DeleteShareGroupOffsets",
    "DeleteGroups",
    "ListGroups",
)


class DirectClient(WireClient):
    """Sends requests to a worker without sockets."""

    def __init__(self, worker: DirectWorker) -> None:
        super().__init__("127.0.0.1", 0)
        self.worker = worker

    async def ask(self, name: str, version: int, **fields: Any) -> Any:
        return await self.worker.send(self.api(name), version, **_structs(self.api(name).request, fields))


@pytest.fixture
async def worker(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DirectWorker]:
    """Coordinates all groups, and has no regular checks."""
    monkeypatch.setattr(maintenance.Maintenance, "_until_next_round", lambda self: asyncio.Event().wait())
    monkeypatch.setattr(maintenance, "LONG_S", 60)
    async with engine_on(valkey, group_initial_rebalance_delay_ms=0, group_min_session_timeout_ms=100) as engine:
        await engine.workers.register("127.0.0.1", 19_092)
        engine.groups.pauses.on_long_pause = lambda seconds: None
        yield DirectWorker(engine, engine.settings)


@pytest.mark.parametrize("kind", ["classic", "consumer", "share"])
async def test_the_answers_are_those_of_kafka_for_an_empty_group(
    worker: DirectWorker, valkey: Server, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(maintenance, "SESSION_S_MIN", 0)
    stage = Stage(DirectClient(worker))
    scene = f"to a group: {kind}, empty"
    await stage.new_topic(stage.topic)
    answers = {}
    for request in REQUESTS:
        group, member = await existing(stage, kind)
        beats = GroupKeys(worker.settings.key_prefix, group).beats
        assert valkey.command("ZADD", beats, "XX", "CH", "1.5", member["id"]) == 1
        worker.engine.groups.on_change(group, False)
        answers[request] = await ANSWERS[request](stage, group, member)
    expected = KAFKA[scene] | DIFFERENT.get(scene, {})
    assert answers == {request: expected[request] for request in REQUESTS}


async def test_a_streams_group_whose_last_session_has_ended_is_empty(
    worker: DirectWorker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "SESSION_S_MIN", 0)
    monkeypatch.setattr(maintenance, "OVERDUE_MS", maintenance.NEVER_OVERDUE_MS)
    groups = worker.engine.groups
    await groups.streams_heartbeat("g", StreamsHeartbeat("a", 0, topology=Topology(0, ())))
    assert (await groups.delete(["g"]))[0] is not None
    assert valkey.command("ZADD", "rb:{g:g}:beats", "XX", "CH", "1.5", "a") == 1
    groups.on_change("g", False)
    assert await groups.delete(["g"]) == [None]


@pytest.mark.virtual_time
async def test_a_static_member_stays_until_its_session_ends_and_no_longer(
    worker: DirectWorker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "OVERDUE_MS", maintenance.NEVER_OVERDUE_MS)
    groups = worker.engine.groups
    await Member(groups, "g", "a", instance_id="pod-1", session_timeout_ms=1_000).enter()
    end_ms = float(valkey.command("ZRANGE", "rb:{g:g}:beats", 0, 0, "WITHSCORES")[1])

    def ended() -> bool:
        seconds, microseconds = map(int, valkey.command("TIME"))
        return seconds * 1000 + microseconds // 1000 >= end_ms

    async def deleted() -> bool:
        was_due = ended()
        [error] = await groups.delete(["g"])
        assert not was_due if error else ended()
        return not error

    await until(deleted)
