"""The `keep` of a queue is a config of its group, but needs the permission on its topics."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import alter_configs, incremental_alter_configs
from redbroker.broker.api.incremental_alter_configs import ConfigOperation
from redbroker.broker.requests.config_resources import ConfigResourceType
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.configs import KEEP, PAUSED
from redbroker.security.permissions import Permission
from redbroker.wire.records import Record, build_batch, read_header
from tests.support.queue_calls import Team
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


QUEUE = "shop.jobs"


async def change_keep(team: Team, keep: str | None, *, is_incremental: bool) -> ErrorCode:
    """Set or remove `keep`, and pause the queue in the same request. Return the error code."""
    api = incremental_alter_configs.API if is_incremental else alter_configs.API
    Resource = api.request.struct("resources")
    Entry = api.request.struct("resources.configs")
    entries: list[Any] = [Entry(name=PAUSED, value="true")]
    if keep is not None:
        entries.append(Entry(name=KEEP, value=keep))
    elif is_incremental:
        entries.append(Entry(name=KEEP, config_operation=ConfigOperation.DELETE, value=None))
    response = await team.worker.send(api, api.high, resources=[Resource(ConfigResourceType.GROUP, QUEUE, entries)])
    return ErrorCode(response.responses[0].error_code)


@pytest.mark.parametrize("is_incremental", [True, False])
@pytest.mark.parametrize("denied_prefix", ["other", QUEUE, f"{QUEUE}.high"])
async def test_only_a_user_who_may_configure_all_topics_changes_keep(
    worker: DirectWorker, denied_prefix: str, is_incremental: bool
) -> None:
    shop = await Team.of(worker, "shop")
    await worker.topic(f"{QUEUE}.high")
    await shop.deny(Permission.ALTER_CONFIGS_TOPIC, denied_prefix)
    await shop.deny(Permission.CREATE_TOPIC, denied_prefix)
    configs = worker.engine.topics.configs
    for stored_keep in (None, "1000"):
        for new_keep in (None, "1000", "5"):
            before = {} if stored_keep is None else {KEEP: stored_keep}
            await configs.change_group(QUEUE, before, unset=list(configs.get_group_configs(QUEUE)))
            code = await change_keep(shop, new_keep, is_incremental=is_incremental)
            after = configs.get_group_configs(QUEUE)
            if denied_prefix == "other" or new_keep == stored_keep:
                assert (code, after.get(KEEP), after[PAUSED]) == (ErrorCode.NONE, new_keep, "true")
            else:
                assert (code, after) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, before)


async def test_keep_needs_the_permission_before_the_topic_exists(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    await worker.engine.topics.delete(QUEUE)
    await shop.deny(Permission.ALTER_CONFIGS_TOPIC)
    assert await change_keep(shop, "5", is_incremental=True) is ErrorCode.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.parametrize("has_record", [False, True])
async def test_the_permission_to_create_is_enough_for_the_first_keep_of_a_new_topic(
    worker: DirectWorker, has_record: bool
) -> None:
    shop = await Team.of(worker, "shop")
    await shop.deny(Permission.ALTER_CONFIGS_TOPIC)
    if has_record:
        batch = build_batch([Record(0, 0, None, b"job", ())])
        await worker.engine.log.append([Append(shop.topic, 0, batch, read_header(batch))], acks=1, timeout_ms=5_000)
    first_code = await change_keep(shop, "5", is_incremental=True)
    assert first_code is (ErrorCode.TOPIC_AUTHORIZATION_FAILED if has_record else ErrorCode.NONE)
    assert await change_keep(shop, "1", is_incremental=True) is ErrorCode.TOPIC_AUTHORIZATION_FAILED
