"""The permissions of ChangeDoneJournal and LoadDoneJournal."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import change_done_journal, load_done_journal
from redbroker.security.permissions import Permission
from tests.support.queue_calls import Team
from tests.support.worker import DirectWorker


async def append_and_load(team: Team, **changes: object) -> tuple[ErrorCode, ErrorCode, list[bytes]]:
    journal = {"group_id": team.topic.name, "topic": team.topic.name, "partition": 0, "name": "a" * 16} | changes
    appended = await team.worker.send(change_done_journal.API, 0, **journal, index=0, entry=b"first")
    loaded = await team.worker.send(load_done_journal.API, 0, **journal, entry_count=1)
    return ErrorCode(appended.error_code), ErrorCode(loaded.error_code), [bytes(entry) for entry in loaded.entries]


@pytest.mark.parametrize("permission", [Permission.READ_GROUP, Permission.READ_TOPIC])
async def test_both_need_read_on_the_group_and_the_topic(worker: DirectWorker, permission: Permission) -> None:
    shop = await Team.of(worker, "shop")
    assert await append_and_load(shop) == (ErrorCode.NONE, ErrorCode.NONE, [b"first"])
    await shop.deny(permission)
    assert await append_and_load(shop) == (permission.error_code, permission.error_code, [])


async def test_only_a_partition_that_exists_gets_a_journal(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    assert await append_and_load(shop, partition=999) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.NONE, [])
    assert await append_and_load(shop, name="a b") == (ErrorCode.INVALID_REQUEST, ErrorCode.INVALID_REQUEST, [])
