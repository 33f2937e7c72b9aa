"""A warning says if `on=` returns keys that cannot equal those of the other table."""

import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest

from redbroker import RedBroker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("on", "form"),
    [
        (lambda order: {"tenant": 7, "id": order}, None),
        (lambda order: {"id": order, "tenant": 7}, "dict(id, tenant)"),
        (lambda order: order, "int"),
    ],
)
@pytest.mark.virtual_time
async def test_a_join_by_foreign_key_is_complete_or_warns_once(
    on: Callable[[Any], Any], form: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="shop")
    accounts = app.table("accounts", key=dict, partitions=2)
    app.table("orders", partitions=2).join(accounts, lambda _, row: row, on=on, name="billed").to("out")
    async with app.test() as t:
        for number in range(6):
            await t.send("accounts", 1, key={"tenant": 7, "id": number})
            await t.send("orders", number, key=str(number))
        assert len(await t.sent("out")) == (0 if form else 6)
    warnings = [message.partition(". ")[0] for message in caplog.messages if "on=" in message]
    expected = f"on= of billed returns {form}, but a key of the other table is dict(tenant, id)"
    assert warnings == ([expected] if form else [])


@pytest.mark.parametrize(
    ("on", "is_found"),
    [
        (lambda order: {"tenant": 7, "id": order}, True),
        (lambda order: {"id": order, "tenant": 7}, False),
        (lambda order: order, False),
    ],
)
@pytest.mark.virtual_time
async def test_a_join_with_a_global_table_is_complete_or_warns_once(
    on: Callable[[Any], Any], is_found: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="shop", num_partitions=2)
    app.stream("orders").join(app.global_table("accounts", key=dict), lambda _, row: row, on=on).to("out")
    async with app.test() as t:
        await t.send("accounts", 1, key={"tenant": 7, "id": 1})
        for number in range(3):
            await t.send("orders", number, key=str(number))
        assert len(await t.sent("out")) == (1 if is_found else 0)
    assert caplog.text.count("on= of") == (0 if is_found else 1)


@pytest.mark.parametrize(
    ("topic", "template", "partitions"),
    [
        ("same", '{"a":%d,"b":0}', 2),
        ("spaces", '{"a": %d, "b": 0}', 2),
        ("spaces-unpartitioned", '{"a": %d, "b": 0}', 1),
        ("order", '{"b":0,"a":%d}', 1),
    ],
)
@pytest.mark.virtual_time
async def test_a_join_of_two_topics_is_complete_or_warns_once(
    topic: str, template: str, partitions: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="shop", num_partitions=partitions)
    app.stream(topic, key=dict).join(app.table("accounts", key=dict), lambda _, row: row).to("out")
    async with app.test() as t:
        for number in range(8):
            await t.send("accounts", 1, key={"a": number, "b": 0})
            await app.send_bytes(topic, b"1", key=(template % number).encode())
        await t.settle()
        is_complete = len(await t.sent("out")) == 8
    assert caplog.text.count("write their keys differently") == (0 if is_complete else 1)


NOON = datetime(2024, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("keys", "is_split"),
    [
        ([10, 10.0], True),
        ([10.0, 10], True),
        ([Decimal("1.5"), Decimal("1.50")], True),
        ([NOON, NOON.astimezone(timezone(timedelta(hours=1)))], True),
        ([10, 10.5, 10], False),
        ([Decimal("1.50"), Decimal("1.50"), Decimal("1.2")], False),
    ],
)
async def test_equal_keys_that_form_separate_groups_warn(
    app: RedBroker, keys: list[object], is_split: bool, caplog: pytest.LogCaptureFixture
) -> None:
    name = f"groups-{uuid.uuid4().hex}"  # a warning for the same topic is not repeated at once
    groups = app.stream("in", partitions=1).group_by(lambda index: keys[index], name=name)
    groups.count().to("out")
    async with app.test() as t:
        for index in range(len(keys)):
            await t.send("in", index, key="a")
        assert (b"2" not in await t.sent("out")) == is_split
    assert ("encoded differently" in caplog.text) == is_split
