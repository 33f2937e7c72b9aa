"""Many equal failures write few lines, which count them all. A lone one is named at once."""

import asyncio
import logging
import re
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.app.calls import failure_log
from redbroker.app.calls.failure_log import LINES_MAX
from redbroker.app.commands.run import LineFormatter

pytestmark = pytest.mark.slow

KEYS = 30


def bill(customer: Any) -> None:
    if customer == "lone":
        raise KeyError(customer)
    raise KeyError(customer)


def build_app(**options: Any) -> RedBroker:
    app = RedBroker()
    app.topic("orders", key=str, value=str, partitions=1).subscribe(group="billing", **options)(bill)
    return app


async def send_all(app: RedBroker, *customers: str) -> None:
    await asyncio.gather(*(app.send("orders", customer, key=customer) for customer in customers))


def count_records(messages: list[str]) -> int:
    """Return for how many records these lines stand."""
    return len(messages) + sum(int(count) for count in re.findall(r"and (\d+) more like this", "\n".join(messages)))


@pytest.mark.parametrize(
    "options",
    [{}, {"dlq": "dead"}, {"retry": Retry(attempts=2)}, {"retry": Retry(keep_order=False)}],
    ids=["waits", "dead letters", "limited attempts", "retry topics"],
)
async def test_equal_errors_are_counted_and_a_lone_one_is_named(
    options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    app = build_app(**options)
    async with app.test() as t:
        await send_all(app, *map(str, range(KEYS)), "lone")
        await t.advance(1)
        assert t.failures
        [lone] = [record for record in caplog.records if "'lone'" in record.message]
        assert lone.levelno == logging.ERROR
        assert lone.message.startswith(f"orders:0:{KEYS} ")
        assert len(caplog.records) == LINES_MAX + 1
    assert count_records(caplog.messages) == KEYS + 1
    assert caplog.text.count("Traceback (most recent call last)") == 2


async def test_skipped_records_are_counted(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    app.topic("orders", value=int, partitions=1).subscribe(group="billing", undecodable="skip")(bill)
    async with app.test() as t:
        await asyncio.gather(*(app.send_bytes("orders", b"{") for _ in range(KEYS)))
        await t.settle()
        assert len(t.failures) == KEYS
    assert (len(caplog.messages), count_records(caplog.messages)) == (LINES_MAX + 1, KEYS)


@pytest.mark.virtual_time
async def test_the_count_comes_after_a_minute_and_a_later_key_is_named_at_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = build_app()
    async with app.test() as t:
        await send_all(app, *map(str, range(KEYS)))
        await t.settle()
        await asyncio.sleep(failure_log.FOLD_S)
        assert count_records(caplog.messages) == KEYS
        assert not hasattr(caplog.records[-1], "offset")  # that line is not about one record
        await t.send("orders", "ann", key="ann")
        assert caplog.messages[-1].startswith(f"orders:0:{KEYS} has failed once, and its key waits until it succeeds")
        assert t.failures


async def test_keys_that_go_on_waiting_get_one_reminder_in_ten_minutes(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = build_app()
    async with app.test() as t:
        monkeypatch.setattr(failure_log, "time", type("Time", (), {"monotonic": t.clock.now_s}))
        await send_all(app, "ann", "bob")
        await t.advance("1h")
        assert t.failures
    assert [re.findall(r"has failed (once|\d+ times)", message) for message in caplog.messages] == [
        [how_often] for how_often in ("once", "once", "11 times", "13 times", "15 times", "17 times", "19 times")
    ]


async def test_a_line_of_redbroker_run_names_its_record_once(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing")
    async def bill_loudly(customer: str) -> None:
        logging.getLogger("shop").warning("Bills %s.", customer)
        bill(customer)

    async with app.test() as t:
        await t.send("orders", "ann")
        assert t.failures
    own_line, failure_line = map(LineFormatter("shop:app").format, caplog.records)
    assert own_line.endswith("shop:app orders/0/0 Bills ann.")
    assert "ERROR   shop:app orders:0:0 has failed once" in failure_line
