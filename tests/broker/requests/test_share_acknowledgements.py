"""Jobs that Kafka clients give up reach the `dlq=` of their queue, but no topic for which a permission is missing."""

from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import incremental_alter_configs
from redbroker.engine.metadata.configs import DLQ, DLQ_TRUSTED, QUEUE_CONFIGS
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


async def change_config(team: Team, name: str, value: str | None) -> None:
    """Set a config of the queue, or with None delete it."""
    api = incremental_alter_configs.API
    config = api.request.struct("resources.configs")(name, int(value is None), value)
    group = api.request.struct("resources")(32, "shop.jobs", [config])
    response = await team.worker.send(api, 1, resources=[group])
    assert response.responses[0].error_code == ErrorCode.NONE


@pytest.mark.parametrize(
    ("changes", "is_trusted"),
    [
        ([(DLQ, "shop.failed")], True),
        ([(DLQ, "common.failed")], True),  # as it was
        ([(DLQ, "bank.failed")], False),
        ([(DLQ, "bank.failed"), (DLQ, "bank.failed")], False),
        ([(DLQ, "bank.failed"), (DLQ_TRUSTED, "true")], False),
        ([(DLQ, "bank.failed"), (DLQ_TRUSTED, None)], False),
        ([(DLQ, "bank.failed"), (DLQ, "shop.failed")], True),
    ],
)
async def test_a_team_is_trusted_only_with_its_own_topic(worker: DirectWorker, changes: Any, is_trusted: bool) -> None:
    shop = await Team.of(worker, "shop")
    configs = worker.engine.topics.configs
    await configs.change_group("shop.jobs", {DLQ: "common.failed"})
    for name, value in changes:
        await change_config(shop, name, value)
    assert configs.get_dead_letter_topic("shop.jobs") == dict(changes)[DLQ]
    assert (configs.get_group_configs("shop.jobs").get(DLQ_TRUSTED) != "false") == is_trusted


@pytest.mark.slow
async def test_a_job_waits_until_the_name_is_trusted(worker: DirectWorker, caplog: pytest.LogCaptureFixture) -> None:
    shop = await Team.of(worker, "shop")
    await worker.topic("bank.failed")
    await change_config(shop, DLQ, "bank.failed")
    await shop._acl(ResourceType.TOPIC, "bank.failed", Operation.WRITE, PermissionType.ALLOW)
    member = await reject_job(worker, shop, {})

    async def fetch_and_count() -> int:
        assert not await member.acquire(group_id="shop.jobs")
        return await count_records(worker, "bank.failed")

    await until(lambda: "set the group config queue.dlq.trusted to true" in caplog.text)
    assert not await fetch_and_count()
    await change_config(shop, DLQ_TRUSTED, "true")
    await until(fetch_and_count)


async def test_an_app_with_the_permission_confirms_the_name(valkey: Server) -> None:
    async with RedBroker(valkey.url) as other:
        await other.connection.engine.topics.configs.change_group("jobs", {DLQ: "failed", DLQ_TRUSTED: "false"})
    app = RedBroker(valkey.url)
    app.queue("jobs", value=int, dlq="failed")
    async with app:
        assert app.connection.engine.topics.configs.get_group_configs("jobs")[DLQ_TRUSTED] == "true"


async def test_the_stored_name_follows_the_process_that_runs_the_jobs(valkey: Server) -> None:
    for dlq, runs_jobs, stored in (("a", False, "a"), ("b", False, "a"), ("b", True, "b"), (True, True, "jobs.dlq")):
        app = RedBroker(valkey.url)
        queue = app.queue("jobs", value=int, dlq=dlq)
        if runs_jobs:
            queue.worker(lambda number: None)
        async with app:
            assert app.connection.engine.topics.configs.get_dead_letter_topic("jobs") == stored
