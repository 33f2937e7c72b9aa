"""ConsumerGroupHeartbeat: members join, rebalance and leave at two workers. Invalid requests are rejected."""

from typing import Any

import pytest

from redbroker.admin.services import list_running_labels
from redbroker.base.errors import ErrorCode
from redbroker.broker.api.consumer_group_describe import API as DESCRIBE
from redbroker.broker.api.consumer_group_heartbeat import API
from redbroker.engine.rules.classic_group import JoinGroup, Leave, LeaveGroup
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.member_label import MemberLabel
from tests.broker.api.calls import assigned
from tests.support.memberships import Membership
from tests.support.worker import DirectWorker, only

Owned = API.request.struct("topic_partitions")
Label = API.request.struct("label")
JOIN = {"member_epoch": 0, "rebalance_timeout_ms": 60_000, "topic_partitions": []}


async def join(worker: DirectWorker, member: str, *topics: str, version: int = 1, **fields: Any) -> Any:
    """Send the heartbeat of a new member that subscribes to topic names."""
    given = {**JOIN, "member_id": member, "subscribed_topic_names": list(topics), **fields}
    return await worker.send(API, version, group_id="g", **given)


async def beat(worker: DirectWorker, member: str, epoch: int, **fields: Any) -> Any:
    return await worker.send(API, 1, group_id="g", member_id=member, member_epoch=epoch, **fields)


@pytest.mark.parametrize("version", [0, 1])
async def test_the_first_member_gets_all_partitions_at_once(worker: DirectWorker, version: int) -> None:
    topic = await worker.topic("orders", 3)
    response = await join(worker, "a", "orders", version=version)
    assert assigned(response) == [0, 1, 2]
    assert response.assignment.topic_partitions[0].topic_id == topic.id
    assert (response.member_id, response.member_epoch) == ("a", 1)
    assert response.heartbeat_interval_ms == worker.broker.settings.group_consumer_heartbeat_interval_ms


async def test_configs_of_a_group_apply_to_its_members(workers: list[DirectWorker]) -> None:
    """The configs change at one worker while the member uses another."""
    one, two = workers
    await one.topic("orders", 1)
    await two.engine.topics.reload()
    joined = await join(two, "a", "orders")
    configs = {"consumer.session.timeout.ms": "50000", "consumer.heartbeat.interval.ms": "7000"}
    await one.engine.topics.configs.change_group("g", configs)
    await two.engine.topics.reload()
    assert (await beat(two, "a", joined.member_epoch)).heartbeat_interval_ms == 7_000
    group = await one.engine.groups.get("g")
    assert group is not None
    assert group.build_sessions()["a"].timeout_ms == 50_000
    await one.engine.topics.configs.change_group("g", {}, configs)
    assert (await beat(one, "a", joined.member_epoch)).heartbeat_interval_ms == 5_000
    assert (await one.engine.groups.get("g")).build_sessions()["a"].timeout_ms == 45_000  # type: ignore[union-attr]


async def test_an_assignment_interval_delays_assignments(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    await worker.engine.topics.configs.change_group("g", {"consumer.assignment.interval.ms": "15000"})
    assert assigned(await join(worker, "a", "orders")) == [0, 1]
    assert assigned(await join(worker, "b", "orders")) == []
    described = only(await worker.send(DESCRIBE, 1, group_ids=["g"]), "groups")
    assert (described.group_state, described.group_epoch, described.assignment_epoch) == ("Assigning", 2, 1)
    await worker.engine.topics.configs.change_group("g", {}, ["consumer.assignment.interval.ms"])
    assert assigned(await beat(worker, "a", 1)) == [0]


async def test_in_v0_the_coordinator_creates_the_member_id(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    one, two = [await join(worker, "", "orders", version=0) for _ in range(2)]
    assert one.member_id
    assert one.member_id != two.member_id


async def test_partitions_move_between_members_of_two_workers(workers: list[DirectWorker]) -> None:
    one, two = workers
    half = [Owned(topic_id=(await one.topic("orders", 6)).id, partitions=[0, 1, 2])]
    assert assigned(await join(one, "a", "orders")) == [0, 1, 2, 3, 4, 5]
    waits = await join(two, "b", "orders")
    assert (assigned(waits), waits.heartbeat_interval_ms) == ([], two.settings.group_consumer_settle_interval_ms)
    assert assigned(await beat(one, "a", 1)) == [0, 1, 2]
    assert (await beat(two, "b", 2)).assignment is None
    for _ in range(2):  # the first response may be lost
        assert (await beat(two, "a", 1, topic_partitions=half)).member_epoch == 2
    for wrong_epoch in (1, 7):
        assert (await beat(two, "a", wrong_epoch)).error_code == ErrorCode.FENCED_MEMBER_EPOCH
    assert assigned(await beat(one, "b", 2)) == [3, 4, 5]
    owners = f"{one.settings.key_prefix}:{{g:g}}:assignment"
    assert await one.engine.storage.call(b"rb", "HGET", owners, "orders:3") == b"b 2 test 127.0.0.1"

    left = await beat(one, "a", -1)
    assert (left.error_code, left.member_id, left.member_epoch, left.assignment) == (0, None, -1, None)
    assert assigned(await beat(two, "b", 2)) == [0, 1, 2, 3, 4, 5]
    assert (await beat(one, "a", 2)).error_code == ErrorCode.UNKNOWN_MEMBER_ID


async def test_a_heartbeat_without_changes_does_not_load_the_group(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    await join(worker, "a", "orders")
    await beat(worker, "a", 1)  # the first heartbeat updates the group's topics
    groups = worker.engine.groups
    handled: list[Any] = []
    handle, groups.handle = groups.handle, lambda name, event: handled.append(event) or handle(name, event)  # type: ignore[method-assign,assignment,func-returns-value]
    response = await beat(worker, "a", 1)
    assert (response.error_code, response.member_epoch, response.assignment) == (0, 1, None)
    assert not handled
    await beat(worker, "a", 1, topic_partitions=[])
    assert [type(event) for event in handled] == [ConsumerHeartbeat]


async def test_new_partitions_and_new_topics_come_with_the_next_heartbeat(workers: list[DirectWorker]) -> None:
    await workers[0].topic("orders", 1)
    await join(workers[0], "a", subscribed_topic_names=None, subscribed_topic_regex="ord.*")
    await workers[1].engine.topics.grow("orders", 2)
    await workers[0].engine.topics.reload()
    assert assigned(await beat(workers[0], "a", 1)) == [0, 1]
    await workers[1].topic("ordinary", 1)
    await workers[0].engine.topics.reload()
    assert len(assigned(await beat(workers[0], "a", 2))) == 3
    await workers[1].engine.topics.delete("ordinary")
    await workers[0].engine.topics.reload()
    assert assigned(await beat(workers[0], "a", 3)) == [0, 1]


async def test_a_new_member_gets_a_topic_that_another_worker_has_just_created(workers: list[DirectWorker]) -> None:
    await workers[1].topic("orders", 2)
    assert assigned(await join(workers[0], "a", "orders")) == [0, 1]


async def test_a_member_can_leave_while_the_worker_stops(worker: DirectWorker) -> None:
    await worker.topic()
    joined = await join(worker, "ann", "orders")
    worker.broker.leaving = True
    assert (await beat(worker, "ann", joined.member_epoch)).error_code == ErrorCode.NOT_COORDINATOR
    assert (await beat(worker, "ann", -1)).error_code == ErrorCode.NONE


async def test_a_static_member_that_returns_gets_its_old_partitions(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    await join(worker, "a1", "orders", instance_id="pod-0")
    assert (await join(worker, "a2", "orders", instance_id="pod-0")).error_code == ErrorCode.UNRELEASED_INSTANCE_ID
    assert (await beat(worker, "a1", -2, instance_id="pod-0")).member_epoch == -2
    back = await join(worker, "a2", "orders", instance_id="pod-0")
    assert assigned(back) == [0, 1]
    assert back.member_epoch == 1
    assert (await beat(worker, "a1", 1, instance_id="pod-0")).error_code == ErrorCode.FENCED_INSTANCE_ID


INVALID_FIELDS = [
    ({"member_id": ""}, 1, ErrorCode.INVALID_REQUEST),
    ({"member_id": "", "member_epoch": 1}, 0, ErrorCode.INVALID_REQUEST),
    ({"member_id": "", "member_epoch": -1}, 0, ErrorCode.INVALID_REQUEST),
    ({"member_id": "a\0b"}, 1, ErrorCode.INVALID_REQUEST),
    ({"member_id": "a" * 5_000}, 1, ErrorCode.INVALID_REQUEST),
    ({"group_id": ""}, 1, ErrorCode.INVALID_REQUEST),
    ({"instance_id": ""}, 1, ErrorCode.INVALID_REQUEST),
    ({"rack_id": ""}, 1, ErrorCode.INVALID_REQUEST),
    ({"rebalance_timeout_ms": -1}, 1, ErrorCode.INVALID_REQUEST),
    ({"topic_partitions": None}, 1, ErrorCode.INVALID_REQUEST),
    ({"topic_partitions": [Owned(partitions=[0])]}, 1, ErrorCode.INVALID_REQUEST),
    ({"subscribed_topic_names": None}, 1, ErrorCode.INVALID_REQUEST),
    ({"subscribed_topic_names": ["t" * 300_000]}, 1, ErrorCode.INVALID_REQUEST),
    ({"member_epoch": -2}, 1, ErrorCode.INVALID_REQUEST),
    ({"member_epoch": -3}, 1, ErrorCode.INVALID_REQUEST),
    ({"server_assignor": "sticky"}, 1, ErrorCode.UNSUPPORTED_ASSIGNOR),
    ({"subscribed_topic_regex": "(unclosed"}, 1, ErrorCode.INVALID_REGULAR_EXPRESSION),
    ({"subscribed_topic_regex": "(?=ahead)"}, 1, ErrorCode.INVALID_REGULAR_EXPRESSION),
    ({"subscribed_topic_regex": "x" * 20_000}, 1, ErrorCode.INVALID_REGULAR_EXPRESSION),
]


async def test_invalid_fields_are_rejected_with_a_message(worker: DirectWorker) -> None:
    for fields, version, code in INVALID_FIELDS:
        request = {"group_id": "g", "member_id": "a", **JOIN, "subscribed_topic_names": ["orders"], **fields}
        response = await worker.send(API, version, **request)
        assert response.error_code == code, fields
        assert response.error_message, fields
        assert response.assignment is None, fields
        assert await worker.engine.groups.get("g") is None, fields


async def test_a_malicious_pattern_does_not_take_long(worker: DirectWorker) -> None:
    await worker.topic("a" * 200, 1)
    response = await join(worker, "a", subscribed_topic_names=None, subscribed_topic_regex="(((a+)+)+)+b")
    assert assigned(response) == []


async def test_a_member_id_that_librdkafka_would_misread_is_omitted(worker: DirectWorker) -> None:
    """It reads until the next zero byte. The next field in the response is the epoch."""
    await worker.topic("orders", 1)
    joining = {**JOIN, "subscribed_topic_names": ["orders"]}
    await worker.engine.groups.handle(
        "g", JoinGroup("", "old", None, "c", "h", 10_000, 10_000, "consumer", (("range", b""),), False)
    )
    await worker.engine.groups.handle("g", LeaveGroup((Leave("old"),)))
    response = await worker.send(API, 1, group_id="g", member_id="a", **joining)
    assert response.member_epoch >= 1 << 24
    assert response.member_id is None
    assert (await beat(worker, "a", response.member_epoch)).member_id is None
    assert (await worker.send(API, 0, group_id="g", member_id="b", **joining)).member_id == "b"


async def test_a_consumer_member_cannot_join_a_classic_group_without_migration(worker: DirectWorker) -> None:
    await Membership(worker, "g", metadata=b"not a subscription").join()
    assert (await join(worker, "a", "orders")).error_code == ErrorCode.GROUP_ID_NOT_FOUND


async def test_describe_returns_members_epochs_and_both_assignments(worker: DirectWorker) -> None:
    topic = await worker.topic("orders", 2)
    await join(worker, "a", "orders", rack_id="r1", instance_id="pod-0", subscribed_topic_regex="cl.*")
    await join(worker, "b", "orders")
    described = only(await worker.send(DESCRIBE, 1, group_ids=["g"], include_authorized_operations=True), "groups")
    assert (described.error_code, described.group_state, described.assignor_name) == (0, "Reconciling", "uniform")
    assert (described.group_epoch, described.assignment_epoch) == (2, 2)
    assert described.authorized_operations > 0
    one, two = described.members
    assert (one.member_id, one.instance_id, one.rack_id, one.member_epoch) == ("a", "pod-0", "r1", 1)
    assert (one.client_id, one.client_host, one.member_type) == ("test", "/127.0.0.1", 1)
    assert (one.subscribed_topic_names, one.subscribed_topic_regex) == (["orders"], "cl.*")
    assert (two.instance_id, two.subscribed_topic_regex) == (None, None)
    [has] = one.assignment.topic_partitions
    [shall] = one.target_assignment.topic_partitions
    assert (has.topic_id, has.topic_name, has.partitions) == (topic.id, "orders", [0, 1])
    assert shall.partitions == [0]


async def test_a_label_stays_with_its_member_and_ends_when_another_process_replaces_it(worker: DirectWorker) -> None:
    async def list_labels() -> list[MemberLabel | None]:
        return list_running_labels(await worker.engine.groups.get("g"))

    await worker.topic("orders", 1)
    await worker.topic("returns", 1)
    label = Label(service="s" * 30_000, host="web-1", pid=7, handler="bill")
    joined = await join(worker, "a", "orders", instance_id="one", label=label)
    await beat(worker, "a", joined.member_epoch, instance_id="one", subscribed_topic_names=["returns"])
    assert await list_labels() == [MemberLabel("s" * 199 + "…", "web-1", 7, "bill")]
    await beat(worker, "a", -2, instance_id="one")
    assert await list_labels() == []
    await join(worker, "b", "orders", instance_id="one")
    assert await list_labels() == [None]


async def test_only_a_client_that_asks_learns_that_it_is_reconciling(worker: DirectWorker) -> None:
    await worker.topic("orders", 3)
    await join(worker, "a", "orders")
    assert not (await join(worker, "b", "orders")).reconciling
    assert (await join(worker, "c", "orders", asks_if_reconciling=True)).reconciling
