"""The page of a dead letter sends what it shows. The referee is a consumer of the topic."""

from typing import Any

import pytest

from redbroker import Connection, Producer
from tests.support.console import Site, read_topic

pytestmark = pytest.mark.slow

VALUES = [
    b'{"total":1.10}',
    b"\x00\xff\r\n",
    b"a\r\nb\nc\rd",
    b"\n two  spaces \n",
    "\ufeffK\u2028".encode(),
    b"",
    None,
]


def bury(site: Site, values: list[bytes | None]) -> None:
    async def send(connection: Connection) -> None:
        for name in ("orders", "orders.dlq"):
            await connection.engine.topics.create(name, 1)
        async with Producer(connection) as producer:
            for offset, value in enumerate(values):
                headers = {"redbroker-attempt": "1", "redbroker-origin": f"orders/0/{offset}/1"}
                await producer.send("orders.dlq", value, headers=headers)

    site.run(send)


def resend(tab: Any) -> None:
    """Click the only button that sends."""
    tab.locator("form[action$=resend] button").click()


def test_an_unedited_value_is_sent_byte_for_byte(site: Site, tab: Any) -> None:
    bury(site, VALUES)
    for offset in range(len(VALUES)):
        tab.goto(f"/dead-letters/orders.dlq/0/{offset}")
        resend(tab)
        tab.get_by_text("1 dead letter resent").wait_for()
    records = read_topic(site, "orders")
    assert [record.value for record in records] == VALUES
    assert not any("rb-corrected-from" in dict(record.headers) for record in records)


def test_an_edit_is_sent_and_one_that_is_taken_back_is_not(site: Site, tab: Any) -> None:
    bury(site, [b'{"total":1.10}'] * 2)
    for offset, last_text in enumerate(['{"total": 2}', '{\n  "total": 1.10\n}']):
        tab.goto(f"/dead-letters/orders.dlq/0/{offset}")
        tab.get_by_label("Value").fill('{"total": ')
        resend(tab)
        assert "The value is not JSON" in tab.get_by_role("alert").inner_text()
        tab.get_by_label("Value").fill(last_text)
        resend(tab)
        tab.get_by_text("1 dead letter resent").wait_for()
    assert [record.value for record in read_topic(site, "orders")] == [b'{"total": 2}', b'{"total":1.10}']
