"""The permission and the limits of CheckPresence, and which ends of a connection make its members absent."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import check_presence
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.broker.state.present_members import PresentMembers
from redbroker.engine.rules.presence import SUSPECTS_MAX
from redbroker.engine.rules.share_group import JOIN, ShareHeartbeat
from redbroker.security.permissions import Permission
from tests.support.queue_calls import Team
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


@pytest.fixture
async def shop(worker: DirectWorker) -> Team:
    team = await Team.of(worker, "shop")
    for member_id in ("ann", "ben"):
        await team.engine.groups.share_heartbeat(team.topic.name, ShareHeartbeat(member_id, JOIN, topics=("shop",)))
    return team


async def check(team: Team, **fields: Any) -> Any:
    fields = {"member_id": "ann", "suspect_ids": [], "gone_ids": [], **fields}
    return await team.worker.send(check_presence.API, 0, group_id=team.topic.name, **fields)


async def test_a_check_needs_read_on_the_group(shop: Team) -> None:
    assert (await check(shop)).is_present
    await shop.deny(Permission.READ_GROUP)
    assert (await check(shop)).error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED


@pytest.mark.parametrize("fields", [{"member_id": ""}, {"gone_ids": [""]}, {"suspect_ids": ["a"] * (SUSPECTS_MAX + 1)}])
async def test_impossible_ids_are_rejected(shop: Team, fields: dict[str, Any]) -> None:
    assert (await check(shop, **fields)).error_code == ErrorCode.INVALID_REQUEST


async def test_a_member_that_was_never_present_cannot_be_removed(shop: Team) -> None:
    await check(shop, era=(await check(shop)).era, gone_ids=["ben"])
    group = await shop.engine.groups.get(shop.topic.name)
    assert group is not None
    assert "ben" in group.members


async def test_only_an_absent_member_is_removed_and_only_with_read_on_the_group(shop: Team) -> None:
    name = shop.topic.name
    await shop.engine.presence.check(name, "ben", "+ben", [])
    era = (await check(shop)).era
    await check(shop, era=era, gone_ids=["ben"])
    await shop.engine.presence.note_closed(name, "ben", "+ben")
    await shop.deny(Permission.READ_GROUP)
    assert (await check(shop, era=era, gone_ids=["ben"])).error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    group = await shop.engine.groups.get(name)
    assert group is not None
    assert "ben" in group.members


@pytest.mark.parametrize("by_client", [True, False])
async def test_only_a_connection_that_the_client_has_closed_makes_a_member_absent(shop: Team, by_client: bool) -> None:
    connection = ConnectionState()
    connection.present_members = PresentMembers(shop.engine.presence)
    await connection.present_members.check(shop.topic.name, "ben", [])
    connection.note_lost(by_client=by_client)
    await shop.engine.presence.close()  # waits for the calls in the background
    assert list((await check(shop)).absent_ids) == (["ben"] if by_client else [])
