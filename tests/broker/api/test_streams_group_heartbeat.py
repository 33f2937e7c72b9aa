"""StreamsGroupHeartbeat at several workers, with permissions and at its limits.

See also `tests/kafka_clients/streams_groups`.
"""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import streams_group_heartbeat
from redbroker.broker.api.alter_client_quotas import API as ALTER_QUOTAS
from redbroker.broker.api.streams_group_heartbeat import API
from redbroker.broker.authorizer import Authorizer
from redbroker.engine.rules.streams_groups.internal_topics import Status
from redbroker.security.permissions import Permission
from tests.support.streams_groups import Changelog, Subtopology, Topology, joining
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


COUNT = Subtopology("0", ["clicks"], state_changelog_topics=[Changelog("counts-changelog")])
Offset = API.request.struct("task_offsets")
Tag = API.request.struct("client_tags")


@pytest.fixture(autouse=True)
async def without_delays(workers: list[DirectWorker]) -> None:
    await workers[0].topic("clicks", 2)
    configs = {"streams.initial.rebalance.delay.ms": "0", "streams.assignment.interval.ms": "0"}
    await workers[0].engine.topics.configs.change_group("counts", configs)


async def beat(worker: DirectWorker, last: Any, **fields: Any) -> Any:
    return await worker.send(API, 1, group_id="counts", member_id="a", member_epoch=last.member_epoch, **fields)


def active(response: Any) -> list[int] | None:
    return None if response.active_tasks is None else [n for each in response.active_tasks for n in each.partitions]


async def test_another_worker_knows_the_internal_topics_at_once(workers: list[DirectWorker]) -> None:
    joined = await workers[0].send(API, 1, **joining(COUNT))
    assert [each.status_code for each in joined.status] == [Status.MISSING_INTERNAL_TOPICS]
    assert joined.heartbeat_interval_ms == workers[0].settings.group_consumer_settle_interval_ms
    ready = await beat(workers[1], joined)
    assert (active(ready), ready.status, ready.heartbeat_interval_ms) == ([0, 1], [], 5_000)


async def test_tasks_are_sent_again_after_a_lost_response(workers: list[DirectWorker]) -> None:
    joined = await workers[0].send(API, 1, **joining(COUNT))
    await beat(workers[0], joined)
    again = await beat(workers[1], joined, active_tasks=[], standby_tasks=[], warmup_tasks=[])
    assert active(again) == [0, 1]
    assert active(await beat(workers[1], again)) is None


async def test_internal_topics_need_the_right_to_create_them(workers: list[DirectWorker]) -> None:
    class NoCreation(Authorizer):
        def allows(self, session: Any, right: Permission, name: str) -> bool:
            return right not in (Permission.CREATE_TOPIC, Permission.CREATE_CLUSTER)

    worker = workers[0]
    usual = workers[0].broker.authorizer
    worker.broker.authorizer = NoCreation()
    joined = await worker.send(API, 1, **joining(COUNT))
    assert "counts-changelog could not be created" in joined.status[0].status_detail
    assert (joined.heartbeat_interval_ms, worker.engine.topics.get("counts-changelog")) == (5_000, None)
    worker.broker.authorizer = usual
    assert active(await beat(worker, await beat(worker, joined))) == [0, 1]


async def test_an_earlier_topology_does_not_open_the_topics_of_the_group(workers: list[DirectWorker]) -> None:
    class NoTopics(Authorizer):
        def allows(self, session: Any, right: Permission, name: str) -> bool:
            return right is not Permission.DESCRIBE_TOPIC

    await workers[0].send(API, 1, **joining(topology=Topology(1, [COUNT])))
    workers[0].broker.authorizer = NoTopics()
    response = await workers[0].send(API, 1, **joining(member_id="b"))
    assert response.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_no_topic_is_created_for_a_topology_with_too_many_partitions(workers: list[DirectWorker]) -> None:
    await workers[0].topic("wide", 101)
    stores = Subtopology("0", ["wide"], state_changelog_topics=[Changelog(f"log-{n}") for n in range(1_000)])
    response = await workers[0].send(API, 1, **joining(stores))
    assert response.status[0].status_code == Status.INCORRECTLY_PARTITIONED_TOPICS
    assert workers[0].engine.topics.all().keys() == {"clicks", "wide"}


async def test_a_quota_limits_the_creation_of_internal_topics(workers: list[DirectWorker]) -> None:
    await workers[0].topic("wide", 100)
    entity = [ALTER_QUOTAS.request.struct("entries.entity")("client-id", None)]
    ops = [ALTER_QUOTAS.request.struct("entries.ops")("controller_mutation_rate", 1.0, False)]
    await workers[0].send(ALTER_QUOTAS, 1, entries=[ALTER_QUOTAS.request.struct("entries")(entity, ops)])
    stores = Subtopology("0", ["wide"], state_changelog_topics=[Changelog(name) for name in "xy"])
    response = await workers[0].send(API, 1, **joining(stores))
    assert "y could not be created" in response.status[0].status_detail


async def test_many_internal_topics_take_several_heartbeats(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams_group_heartbeat, "CREATED_MAX", 4)
    stores = Subtopology("0", ["clicks"], state_changelog_topics=[Changelog(name) for name in "xyz"])
    joined = await workers[0].send(API, 1, **joining(stores))
    assert workers[0].engine.topics.all().keys() == {"clicks", "x", "y"}
    assert active(await beat(workers[0], await beat(workers[0], joined))) == [0, 1]


TOO_LARGE = [
    (joining(COUNT, member_id="a\0b"), ErrorCode.INVALID_REQUEST),
    (joining(COUNT, process_id="p" * 300_000), ErrorCode.INVALID_REQUEST),
    (joining(COUNT, client_tags=[Tag("", "")] * 20_000), ErrorCode.INVALID_REQUEST),
    (joining(COUNT, task_offsets=[Offset("0", n, 0) for n in range(20_000)]), ErrorCode.INVALID_REQUEST),
    (joining(COUNT, member_id="a" * 201), ErrorCode.INVALID_REQUEST),
    (joining(COUNT, member_id="a 1"), ErrorCode.INVALID_REQUEST),
    (joining(Subtopology("0" * 51, ["clicks"])), ErrorCode.STREAMS_INVALID_TOPOLOGY),
    (joining(Subtopology("0", [f"{n:0200}" for n in range(6_000)])), ErrorCode.STREAMS_INVALID_TOPOLOGY),
]


async def test_what_is_too_large_is_rejected(workers: list[DirectWorker]) -> None:
    for fields, code in TOO_LARGE:
        response = await workers[0].send(API, 1, **fields)
        assert (response.error_code, bool(response.error_message)) == (code, True), response
        assert await workers[0].engine.groups.get("counts") is None, response
