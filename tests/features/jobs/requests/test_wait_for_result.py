"""The results, permissions, limits and quota of WaitForResult."""

import asyncio
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.security.permissions import Permission
from tests.support.queue_calls import ID, Team
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


@pytest.fixture
async def shop(worker: DirectWorker) -> Team:
    team = await Team.of(worker, "shop")
    await team.call("register")
    return team


def get_key(team: Team) -> bytes:
    return ResultKeys(team.worker.settings.key_prefix, ID).result


async def begin_wait(team: Team) -> asyncio.Task[Any]:
    waiting = asyncio.create_task(team.wait_for_result())
    assert await still_waits(waiting, team.engine.notifications)
    return waiting


@pytest.mark.parametrize("value", [b"=", b'="a b"', b"=\x01", b"=" + bytes(5_000), b"!failed"], ids=len)
async def test_a_result_ends_the_wait_and_the_subscription(shop: Team, value: bytes) -> None:
    waiting = await begin_wait(shop)
    await shop.call("end", data=value)
    assert (await waiting).value == value
    assert (await shop.wait_for_result()).value == value
    assert not shop.engine.notifications.get_subscription(get_key(shop))


async def test_two_clients_wait_for_one_job_and_one_leaves(shop: Team) -> None:
    waiting = await begin_wait(shop)
    assert (await shop.wait_for_result(max_wait_ms=1)).has_waited
    await shop.call("end")
    assert (await waiting).value == b"=1"


async def test_the_worker_limits_the_wait(shop: Team) -> None:
    shop.worker.broker.settings = shop.worker.settings.model_copy(update={"fetch_wait_ms_max": 10})
    response = await asyncio.wait_for(shop.wait_for_result(max_wait_ms=2**31 - 1), 10)
    assert (response.value, response.has_waited) == (b"", True)


async def test_a_worker_that_stops_responds_at_once(shop: Team) -> None:
    waiting = await begin_wait(shop)
    shop.worker.broker.drain()
    response = await waiting
    assert (response.error_code, response.value, response.has_waited) == (0, b"", False)


async def test_the_result_of_another_queue_is_not_returned(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    await shop.call("end")
    assert (await bank.wait_for_result(queue="shop.jobs")).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    response = await bank.wait_for_result()
    assert (response.error_code, response.value, response.has_waited) == (0, b"", False)
    assert (await shop.wait_for_result(job_id="0" * 64)).error_code == ErrorCode.INVALID_REQUEST


async def test_a_wait_does_not_get_the_result_of_the_next_job_with_its_id(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    waiting = await begin_wait(shop)
    await shop.call("end", data=b"!failed", keep_ms=1)
    await worker.engine.storage.call(get_key(shop), "DEL", get_key(shop))
    await bank.call("end", data=b"=secret")
    assert (await waiting).value in (b"", b"!failed")


async def test_a_permission_that_ends_during_the_wait_is_missing_after_it(shop: Team) -> None:
    waiting = await begin_wait(shop)
    await shop.deny(Permission.READ_TOPIC)
    await shop.engine.part(JobParts).results.store(ID, b"=1", queue="shop.jobs")
    response = await waiting
    assert (response.error_code, response.value) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, b"")


async def test_a_result_counts_for_the_quota_and_above_it_none_is_returned(shop: Team) -> None:
    await shop.limit("consumer_byte_rate", 500)
    waiting = await begin_wait(shop)
    await shop.call("end", data=b"=" + b"1" * 4_000)
    assert (await waiting).throttle_time_ms > 3_000
    assert (await shop.wait_for_result()).value == b""
