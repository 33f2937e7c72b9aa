"""The permission and the limits of StoreActivity."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import store_activity
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.security.permissions import Permission
from tests.support.queue_calls import Team
from tests.support.worker import DirectWorker

Report = store_activity.API.request.struct("reports")


@pytest.fixture
async def shop(worker: DirectWorker) -> Team:
    team = await Team.of(worker, "shop")
    await team.engine.groups.share_heartbeat(team.topic.name, ShareHeartbeat("ann", 0, (team.topic.name,)))
    return team


async def store(team: Team, part: str = "outages", text: bytes = b"[]") -> ErrorCode:
    reports = [Report("ann", text)]
    response = await team.worker.send(store_activity.API, 0, group_id=team.topic.name, part=part, reports=reports)
    return ErrorCode(response.error_code)


async def test_a_report_needs_read_on_the_group(shop: Team) -> None:
    assert await store(shop) is ErrorCode.NONE
    await shop.deny(Permission.READ_GROUP)
    assert await store(shop, text=b"") is ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert (await shop.engine.activity.read(shop.topic.name, "outages"))["ann"].text == b"[]"


async def test_other_parts_and_large_reports_are_rejected(shop: Team) -> None:
    assert await store(shop, part="emptied") is ErrorCode.UNSUPPORTED_VERSION
    assert await store(shop, text=bytes(store_activity.BYTES_MAX)) is ErrorCode.INVALID_REQUEST
    assert not await shop.engine.activity.read(shop.topic.name, "emptied")
    assert not await shop.engine.activity.read(shop.topic.name, "outages")
