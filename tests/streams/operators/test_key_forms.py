"""A warning says if `on=` returns keys that cannot equal those of the other table."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from redbroker import RedBroker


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
