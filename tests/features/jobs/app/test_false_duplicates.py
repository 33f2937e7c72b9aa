"""The log says when a job is dropped for a job that does something else, and only then."""

import asyncio
import logging
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.features.jobs.requests.permissions import CALL_PERMISSIONS
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Shop:
    """An app with two functions in one queue, whose jobs run until `may_end` is set."""

    def __init__(self, *storage: str) -> None:
        self.app = RedBroker(*storage)
        self.started: list[int] = []
        self.may_end = asyncio.Event()
        queue = self.app.queue("tasks")
        self.functions: Any = {name: queue.function(name=name)(self._work) for name in ("bill", "mail")}

    async def _work(self, order: int, note: str = "") -> None:
        self.started.append(order)
        await self.may_end.wait()

    async def send(self, function: str, unique: str, *arguments: Any) -> bool:
        return bool((await self.functions[function].options(unique=unique).send(*arguments)).is_new)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
@pytest.mark.parametrize("is_running", [False, True])
async def test_each_mistake_is_named_once_and_its_fix_works(
    valkey: Server,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    through_worker: bool,
    is_running: bool,
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    shop = Shop(valkey.url)
    other = Shop(valkey.url)
    async with other.app if is_running else other.app.sending(), shop.app.sending():
        for unique in "order-1", "order-2", "x-{order}":
            await other.send("bill", unique, 0)
        await until(lambda: not is_running or len(other.started) == 3)
        for order in 1, 2:
            assert not await shop.send("mail", f"order-{order}", order)
            assert not await shop.send("bill", "x-{order}", order)
            assert await shop.send("mail", f"mail:order-{order}", order)
            assert await shop.send("bill", f"x-{order}", order)
        other.may_end.set()
    other_function, no_template = list_warnings(caplog)
    assert "a job of mail was not stored, because a job of bill had its unique key" in other_function
    assert 'unique="mail:…"' in other_function
    assert "options(unique=f'x-{order}')" in no_template


@pytest.mark.parametrize(
    "duplicate",
    [
        ("bill", "order-1", 1),
        ("bill", "any order", 2),
        ("bill", "{tenant}:orders", 2),
        ("bill", "x-{order}", 1, "another note"),
        ("mail", "shared:order-1", 1),
    ],
)
async def test_an_intended_duplicate_logs_nothing(duplicate: Any, caplog: pytest.LogCaptureFixture) -> None:
    shop = Shop()
    async with shop.app.test():
        assert await shop.send("bill", duplicate[1], 1)
        assert not await shop.send(*duplicate)
        shop.may_end.set()
    assert not list_warnings(caplog)


async def test_a_comparison_that_fails_fails_no_send(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, kafka=None)
    monkeypatch.delitem(CALL_PERMISSIONS, "compare_unique")
    shop = Shop(valkey.url)
    async with shop.app.sending():
        for order in 1, 2:
            assert await shop.send("bill", f"order-{order}", order)
            assert not await shop.send("mail", f"order-{order}", order)
