"""The refusal of a changed `group=`: who gets it, who does not, and what its advice does."""

import asyncio
import logging
import re
import socket
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from redbroker import RedBroker
from redbroker.app.handlers.subscription import DECLARED_GROUPS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.groups import Groups
from redbroker.engine.groups.offsets import Offsets
from redbroker.engine.groups.renames import Renames
from redbroker.engine.rules import consumer_group
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow


class Books:
    """A service with one function, which may have several groups."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._sent_count = 0
        self.booked: list[int] = []

    def build(self, *groups: str, service: str = "books", **options: Any) -> RedBroker:
        app = RedBroker(self._url, service_name=service)
        fees = app.topic("fees", value=int, partitions=1)

        async def book(fee: int) -> None:
            self.booked.append(fee)

        for group in groups:
            fees.subscribe(group=group, **options)(book)
        return app

    async def run_until_refused(self, group: str, **options: Any) -> str:
        async with self.build(group, **options) as app:
            await until(lambda: app.health()["failure"])
            assert not app.health()["healthy"]
            return str(app.health()["failure"])

    async def book_one(self, app: RedBroker, times: int = 1) -> None:
        self._sent_count += 1
        await until(lambda: all(state["partitions"] for state in app.health()["subscriptions"]))
        await app.send("fees", self._sent_count)
        await until(lambda: self.booked.count(self._sent_count) >= times)

    async def run(self, *groups: str, **options: Any) -> None:
        async with self.build(*groups, **options) as app:
            await self.book_one(app, times=len(groups))


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.fixture(params=["redis", "worker"])
def url(request: pytest.FixtureRequest, valkey: Server) -> Iterator[str]:
    if request.param == "redis":
        yield valkey.url
        return
    with running_workers(valkey.url, count=1) as workers:
        yield f"kafka://{addresses_of(workers)}"


async def test_a_renamed_group_is_refused_at_each_start_and_the_advice_repeats_nothing(url: str) -> None:
    books = Books(url)
    async with books.build("accounting") as old:  # a rolling deploy, with two new processes at once
        await books.book_one(old)
        await asyncio.sleep(0.5)  # for its commit
        await asyncio.gather(books.run_until_refused("ledger"), books.run_until_refused("ledger"))
        await books.book_one(old)
    [formerly] = re.findall(r"write formerly='(\w+)'", await books.run_until_refused("ledger"))
    await books.run("ledger", formerly=formerly)
    assert books.booked == [1, 2, 3]


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("books-v1", "books-v2"),
        ("books-1", "books-2"),
        ("books-20240101", "books-20270109"),
        ("books", "books-20270109"),
        ("accounting", "books"),
    ],
)
async def test_a_rebuild_starts_once_it_says_so(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "books")
    books = Books(valkey.url)
    await books.run(old)
    assert "write formerly=False" in await books.run_until_refused(new)
    await books.run(new, formerly=False)
    await books.run(new)
    assert books.booked == [1, 1, 2, 3]


@pytest.mark.virtual_time
async def test_a_web_server_keeps_refusing_when_it_restarts_the_handler(valkey: Server) -> None:
    books = Books(valkey.url)
    await books.run("accounting")
    app = books.build("ledger")
    async with app.lifespan(None):
        await until(lambda: app.health()["subscriptions"][0]["reruns"]["restart"] >= 4, timeout_s=300)
        assert "formerly='accounting'" in app.health()["failure"]
    assert books.booked == [1]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("owner", "name"), [(Renames, "load"), (Offsets, "fetch"), (Groups, "list")])
async def test_the_start_waits_for_each_lookup(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, owner: type, name: str
) -> None:
    async def fail(*arguments: Any, **keywords: Any) -> None:
        raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE)

    books = Books(valkey.url)
    await books.run("accounting")
    monkeypatch.setattr(owner, name, fail)
    async with books.build("ledger") as app:
        await until(lambda: not app.health()["progressing"], timeout_s=300)
        assert books.booked == [1]
        monkeypatch.undo()
        await until(lambda: "formerly='accounting'" in str(app.health()["failure"]))
    assert books.booked == [1]
    assert "cannot load" not in caplog.text


@pytest.mark.virtual_time
async def test_a_group_without_stored_handlers_is_known_by_its_members(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer_group, "remember_handler", lambda group, _: group)
    books = Books(valkey.url)
    await books.run("accounting")
    async with books.build("accounting") as old:
        await books.book_one(old)
        assert "formerly='accounting'" in await books.run_until_refused("ledger")


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("first", "second", "options"),
    [
        (["a"], ["a", "b"], {}),
        (["a"], ["b"], {"service": "mails"}),
        (["a"], ["b"], {"auto_offset_reset": "latest"}),
        (["cache-web-0"], ["cache-web-1"], {}),
        (["cache-UUID"], ["cache-UUID"], {}),
        (["cache-3f2a9c1b"], ["cache-73129045"], {}),
    ],
)
async def test_a_correct_program_starts(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, first: list[str], second: list[str], options: dict[str, Any]
) -> None:
    def fill_in(names: list[str]) -> list[str]:
        return [name.replace("UUID", str(uuid4())) for name in names]

    monkeypatch.setattr(socket, "gethostname", lambda: "web-1")
    books = Books(valkey.url)
    await books.run(*fill_in(first))
    await books.run(*fill_in(second), **options)


@pytest.mark.virtual_time
async def test_another_app_of_the_same_process_and_service_starts(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    await Books(valkey.url).run("accounting")
    app = RedBroker(valkey.url, service_name="books")
    mailed = []

    @app.topic("fees", value=int).subscribe(group="mails")
    async def mail(fee: int) -> None:
        mailed.append(fee)

    async with app:
        await until(lambda: mailed == [1])
    assert not list_warnings(caplog)


def build_with_other_function(url: str, group: str, charged: list[int], **options: Any) -> RedBroker:
    app = RedBroker(url, service_name="books")

    @app.topic("fees", value=int).subscribe(group=group, **options)
    async def charge(fee: int) -> None:
        charged.append(fee)

    return app


async def test_a_group_that_is_renamed_with_its_function_is_refused(url: str) -> None:
    await Books(url).run("accounting")
    DECLARED_GROUPS.clear()  # a deploy begins a new process
    charged = list[int]()
    async with build_with_other_function(url, "ledger", charged) as app:
        await until(lambda: "formerly='accounting'" in str(app.health()["failure"]))
    async with build_with_other_function(url, "ledger", charged, formerly="accounting") as app:
        await app.send("fees", 2)
        await until(lambda: charged)
    assert charged == [2]


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("old", "still_declared", "new"),
    [
        ("accounting", ["accounting"], "mails"),
        ("cache-web-0", ["cache-web-1"], "mails"),
        ("cache-3f9a77c2", [], "mails"),
        ("accounting", [], "cache-web-1"),
    ],
)
async def test_a_further_function_starts(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, old: str, still_declared: list[str], new: str
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "web-1")
    books = Books(valkey.url)
    await books.run(old)
    DECLARED_GROUPS.clear()
    books.build(*still_declared)
    charged = list[int]()
    async with build_with_other_function(valkey.url, new, charged):
        await until(lambda: charged == [1])


@pytest.mark.virtual_time
async def test_a_handler_starts_beside_the_streams_of_its_service(valkey: Server) -> None:
    streams = RedBroker(valkey.url, service_name="books", application_id="totals")
    streams.topic("fees", value=int, partitions=1)
    streams.stream("fees", value=int).to("copies")
    charged = list[int]()
    async with streams:
        await streams.send("fees", 1)
        await until(lambda: streams.connection.engine.offsets.fetch("totals"))
        async with build_with_other_function(valkey.url, "ledger", charged):
            await until(lambda: charged == [1])
