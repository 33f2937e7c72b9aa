"""DescribeGroups returns classic groups, up to a maximum size of the response."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_groups import API
from tests.support.memberships import Membership, joined
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", range(7))
async def test_every_worker_describes_the_members_of_a_stable_group(workers: list[DirectWorker], version: int) -> None:
    member = await joined(workers[0], instance="pod-1", metadata=b"\xffanything")
    [result] = (
        await workers[1].send(API, version, groups=["group"], include_authorized_operations=version >= 3)
    ).groups
    assert (result.error_code, result.group_id, result.group_state) == (0, "group", "Stable")
    assert (result.protocol_type, result.protocol_data) == ("consumer", "range")
    [one] = result.members
    assert one.group_instance_id == ("pod-1" if version >= 4 else None)
    assert (one.member_id, one.client_id, one.client_host) == (member.id, "test", "/127.0.0.1")
    assert (one.member_metadata, one.member_assignment) == (b"\xffanything", member.id.encode())
    assert result.authorized_operations == (3400 if version >= 3 else -(2**31))


async def test_metadata_and_assignments_are_omitted_during_a_rebalance(worker: DirectWorker) -> None:
    member = Membership(worker, "group")
    await member.join()
    [result] = (await worker.send(API, 6, groups=["group"])).groups
    assert result.group_state == "CompletingRebalance"
    assert [(each.member_metadata, each.member_assignment) for each in result.members] == [(b"", b"")]


async def test_an_unknown_group_is_dead(worker: DirectWorker) -> None:
    for version in range(7):
        [result] = (await worker.send(API, version, groups=["unknown"])).groups
        assert result.group_state == "Dead", version
        assert result.error_code == (ErrorCode.GROUP_ID_NOT_FOUND if version >= 6 else ErrorCode.NONE), version
        assert (result.error_message or "").startswith("Group unknown" if version >= 6 else ""), version


async def test_each_group_has_its_own_error_and_duplicates_are_returned_once(worker: DirectWorker) -> None:
    await joined(worker)
    result = (await worker.send(API, 6, groups=["group", "", "group", "a\0b"])).groups
    assert [(each.group_id, each.error_code) for each in result] == [
        ("group", 0),
        ("", ErrorCode.INVALID_GROUP_ID),
        ("a\0b", ErrorCode.INVALID_GROUP_ID),
    ]


async def test_thousands_of_groups_are_described_in_one_response(worker: DirectWorker) -> None:
    await joined(worker)
    names = [f"group-{number}" for number in range(3_000)]
    result = (await worker.send(API, 6, groups=["group", *names])).groups
    assert len(result) == 3_001
    assert result[0].group_state == "Stable"


async def test_groups_beyond_the_size_limit_of_a_response_are_rejected(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    from redbroker.broker.requests import group_descriptions

    monkeypatch.setattr(group_descriptions, "CHUNK", 1)
    for name in ("one", "two", "three"):
        await joined(worker, name, metadata=bytes(60_000))
    worker.broker.settings = worker.broker.settings.model_copy(update={"fetch_bytes_max": 100_000})
    result = (await worker.send(API, 6, groups=["one", "two", "three"])).groups
    assert [each.error_code for each in result] == [0, 0, ErrorCode.INVALID_REQUEST]
