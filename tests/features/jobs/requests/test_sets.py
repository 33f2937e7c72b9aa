"""What a worker checks of job sets, and what services do if it refuses their calls."""

import asyncio
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode
from redbroker.engine.shares.delayed import RecordLocation
from redbroker.security.permissions import Permission
from tests.broker.conftest import worker as worker
from tests.features.jobs.remote.test_store import app_of
from tests.support.queue_calls import ID, MEMBER_BATCH, Team
from tests.support.teams import Teams, running_teams
from tests.support.worker import DirectWorker, a_batch


@pytest.fixture
async def shop(worker: DirectWorker) -> Team:
    """A team with an open set."""
    team = await Team.of(worker, "shop")
    assert await team.call("open_set") == ID
    return team


async def add_member(team: Team, queue: str, topic: str) -> Any:
    return await team.call("add_members", members=[[ID, queue, topic, 0, 0, len(MEMBER_BATCH)]])


async def test_a_client_adds_only_what_it_could_send(worker: DirectWorker, shop: Team) -> None:
    await Team.of(worker, "bank")
    await shop.deny(Permission.WRITE_TOPIC, "shop.jobs.low")
    for queue, topic in (("bank.jobs", "bank.jobs"), ("shop.jobs", "bank.jobs"), ("shop.jobs", "shop.jobs.low")):
        assert await add_member(shop, queue, topic) is ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert await add_member(shop, "shop.jobs", "shop.orders") is ErrorCode.INVALID_REQUEST
    assert await add_member(shop, "shop.deleted", "shop.deleted") == [1]
    await shop.call("close_set")
    assert len(await shop.call("read_unsent")) == 1
    await shop.deny(Permission.WRITE_TOPIC, "shop.deleted")
    assert await shop.call("read_unsent") is ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_wrong_jobs_are_not_stored(shop: Team) -> None:
    for value in (b"", b"[]", b'{"function":1}', b"[" * 10_000, b'{"function":"%b"}' % (b"f" * 10_000)):
        assert await shop.call("add_members", data=a_batch(value)) is ErrorCode.INVALID_RECORD
    for data in (b"", MEMBER_BATCH[:-1], MEMBER_BATCH * 2, a_batch(bytes(2 << 20))):
        assert isinstance(await shop.call("add_members", data=data), ErrorCode)
        assert isinstance(await shop.call("open_set", data=data), ErrorCode)
    assert await shop.call("read_members") == []


async def test_the_largest_calls_are_accepted_and_reads_count_for_the_quota(shop: Team) -> None:
    members = [[f"{number:016x}", "shop.jobs", "shop.jobs", 0, 0, len(MEMBER_BATCH)] for number in range(100)]
    numbers = await shop.call("add_members", members=members, data=MEMBER_BATCH * 100)
    assert await shop.call("close_set", total=100) == ID
    assert await shop.call("mark_sent", numbers=numbers) is None
    assert await shop.call("end_member", data=b"=" + bytes(1 << 20)) is None
    assert await shop.call("end_member", data=bytes(2 << 20)) is ErrorCode.MESSAGE_TOO_LARGE
    await shop.limit("consumer_byte_rate", 1_000)
    assert len(await shop.call("read_members")) == 100
    assert await shop.call("read_set") is ErrorCode.THROTTLING_QUOTA_EXCEEDED


async def test_a_final_job_does_not_replace_the_job_with_its_id(shop: Team) -> None:
    await shop.call("add", delay_ms=60_000, data=a_batch(b"original"))
    assert await shop.call("close_set", total=0) == ID
    assert b"original" in await shop.engine.delayed.load_waiting_batch(RecordLocation(shop.topic, 0, ID))


async def test_a_cancel_is_audited(shop: Team, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "redbroker.audit"):
        assert await shop.call("cancel_set") is True
    assert f"shop.jobs:{ID}" in caplog.text


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.fixture
def teams(tmp_path: Path) -> Iterator[Teams]:
    with running_teams(tmp_path) as teams:
        yield teams


async def read() -> None: ...
async def finish() -> None: ...


async def run_set_of_two_teams(teams: Teams) -> int:
    """Let bob run the member of a set whose final job alice runs. Return how many members have succeeded."""
    creator = RedBroker(teams.storage.url)
    member = creator.queue("b.pages").function(read)
    final = creator.queue("a.documents").function(finish)
    alice = app_of(teams, "alice")
    alice.queue("a.documents").function(finish)
    bob = app_of(teams, "bob")
    bob.queue("b.pages").function(read)
    async with creator.sending(), alice, bob:
        async with final.open_set() as job_set:
            await job_set.add(member.options(delay="7s"))  # after the first check of the set
        await job_set.final.result(60)
        return (await job_set.status()).succeeded


@pytest.mark.long
@pytest.mark.parametrize(
    ("grant", "refused_user"),
    [("alice -o read --topic b.*", "bob"), ("bob -o read --topic a.* --group a.*", "alice")],
)
def test_a_service_names_the_permission_that_it_lacks_and_the_set_ends(
    teams: Teams, caplog: pytest.LogCaptureFixture, grant: str, refused_user: str
) -> None:
    teams.user("admin").out(f"acl add {grant}")
    teams.user("admin").out("acl add alice -o write --topic a.documents --deny")  # a check needs no Write
    assert asyncio.run(run_set_of_two_teams(teams)) == 1
    warnings = [warning for warning in list_warnings(caplog) if "job set" in warning]
    assert warnings
    assert all(f"redbroker acl add {refused_user}" in warning for warning in warnings)
