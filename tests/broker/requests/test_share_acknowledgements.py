"""Jobs that Kafka clients give up reach the `dlq=` of their queue, but no topic for which a permission is missing."""

from __future__ import annotations

from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import incremental_alter_configs
from redbroker.engine.metadata.configs import DLQ, QUEUE_CONFIGS
from tests.broker.api.test_share_fetch import REJECT, Member, put
from tests.support.queue_calls import Operation, PermissionType, ResourceType, Team
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker import DirectWorker


async def count_records(worker: DirectWorker, name: str) -> int:
    engine: Any = worker.engine
    [bounds] = await engine.log.bounds([(engine.topics.get(name), 0)])
    return bounds.log_end_offset


async def reject_job(worker: DirectWorker, team: Team, configs: dict[str, str]) -> Member:
    await worker.engine.topics.configs.change_group("shop.jobs", QUEUE_CONFIGS | configs)
    await put(team.topic, worker, b"job")
    member = Member(team.worker, team.topic)
    assert await member.acquire(group_id="shop.jobs")
    await worker.engine.topics.configs.change_group("shop.jobs", {"share.record.lock.duration.ms": "1000"})
    assert not await member.acknowledge((0, 0, [REJECT]), group_id="shop.jobs")
    return member


@pytest.mark.slow
async def test_a_job_waits_for_the_permission(worker: DirectWorker, caplog: pytest.LogCaptureFixture) -> None:
    shop = await Team.of(worker, "shop")
    await worker.topic("bank.failed")
    member = await reject_job(worker, shop, {DLQ: "bank.failed"})

    async def fetch_and_count() -> int:
        assert not await member.acquire(group_id="shop.jobs")
        return await count_records(worker, "bank.failed")

    async def was_denied_twice() -> bool:
        assert not await fetch_and_count()
        return caplog.text.count("the permission Write on it") >= 2

    await until(was_denied_twice)
    await shop._acl(ResourceType.TOPIC, "bank.failed", Operation.WRITE, PermissionType.ALLOW)
    await until(fetch_and_count)


@pytest.mark.parametrize(
    ("kafka_name", "target"), [("shop.jobs.dlq", "shop.failed"), ("dlq.all", "dlq.all"), ("dlq.gone", "shop.failed")]
)
async def test_only_the_choice_of_an_operator_comes_first(worker: DirectWorker, kafka_name: str, target: str) -> None:
    shop = await Team.of(worker, "shop")
    await worker.topic("shop.failed")
    await worker.topic("shop.jobs.dlq")
    await worker.engine.topics.create("dlq.all", 1, {"errors.deadletterqueue.group.enable": "true"})
    await reject_job(worker, shop, {DLQ: "shop.failed", "errors.deadletterqueue.topic.name": kafka_name})
    await until(lambda: count_records(worker, target))


async def test_a_team_names_only_its_own_topic(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    api = incremental_alter_configs.API
    for name, code in (("bank.failed", ErrorCode.TOPIC_AUTHORIZATION_FAILED), ("shop.failed", ErrorCode.NONE)):
        config = api.request.struct("resources.configs")(DLQ, 0, name)
        group = api.request.struct("resources")(32, "shop.jobs", [config])
        response = await shop.worker.send(api, 1, resources=[group])
        assert response.responses[0].error_code == code


async def test_the_stored_name_follows_the_process_that_runs_the_jobs(valkey: Server) -> None:
    for dlq, runs_jobs, stored in (("a", False, "a"), ("b", False, "a"), ("b", True, "b"), (True, True, "jobs.dlq")):
        app = RedBroker(valkey.url)
        queue = app.queue("jobs", value=int, dlq=dlq)
        if runs_jobs:
            queue.worker(lambda number: None)
        async with app:
            assert app.connection.engine.topics.configs.get_dead_letter_topic("jobs") == stored
