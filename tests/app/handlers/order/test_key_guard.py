"""A retry and another record with its key never run at the same time in one process. Nothing else waits for that."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from redbroker import BatchContext, Context, RedBroker, Retry
from redbroker.app.handlers.batch_context import BatchRecord
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

DEPOSITS = 20


class Bank:
    """Its handler reads a balance, waits, and writes it. Deposits below 3 fail in their first `1 + number` attempts."""

    def __init__(self, url: str, **options: Any) -> None:
        self.app = RedBroker(url)
        self.deposits = self.app.topic("deposits", key=str, value=int, partitions=1)
        self.balances = Counter[str | None]()
        self.done: list[int] = []
        retry = Retry(attempts=4, backoff="fixed", backoff_s=0.3, keep_order=False)
        subscribe = self.deposits.subscribe(group="bank", retry=retry, **options)
        subscribe(self._book_all if "batch" in options else self._book_one)

    async def _book(self, number: int, record: Context | BatchRecord) -> None:
        if number < 3 and record.attempt <= 1 + number:
            raise ConnectionError
        balance = self.balances[record.key]
        await asyncio.sleep(0.5)
        self.balances[record.key] = balance + 1
        self.done.append(number)

    async def _book_one(self, number: int, ctx: Context) -> int:
        await self._book(number, ctx)
        return number

    async def _book_all(self, numbers: list[int], ctx: BatchContext) -> None:
        for number, record in zip(numbers, ctx.records, strict=True):
            with record:
                await self._book(number, record)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"parallel_by_key": 16}, {"batch": 2}, {"to": "receipts"}])
async def test_no_update_is_lost_and_a_busy_key_does_not_keep_its_retries_waiting(
    valkey: Server, options: dict[str, Any]
) -> None:
    bank = Bank(valkey.url, **options)
    async with bank.app:
        await asyncio.gather(*(bank.deposits.send(number, key="ann") for number in range(DEPOSITS)))
        await until(lambda: len(bank.done) == DEPOSITS)
    assert bank.balances == {"ann": DEPOSITS}
    assert bank.done[-1] == DEPOSITS - 1


@pytest.mark.parametrize("keys", [("ann", "bob"), (None, None)])
async def test_a_retry_runs_beside_records_with_another_key_or_none(
    valkey: Server, keys: tuple[str | None, str | None]
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    retried = asyncio.Event()
    done = list[str]()

    @orders.subscribe(group="billing", retry=Retry(attempts=2, keep_order=False))
    async def bill(order: str, ctx: Context) -> None:
        if order == "slow":
            await retried.wait()
        elif ctx.attempt == 1:
            raise ConnectionError
        retried.set()
        done.append(order)

    async with app:
        for order, key in zip(("bad", "slow"), keys, strict=True):
            await orders.send(order, key=key)
        await until(lambda: done == ["bad", "slow"])
