"""The warning about a changed `group=`: who gets it, who does not, and what its advice does."""

import logging
import re
import socket
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from redbroker import RedBroker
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

    async def book_one(self, app: RedBroker, times: int = 1) -> None:
        self._sent_count += 1
        await until(lambda: all(state["partitions"] for state in app.health()["subscriptions"]))
        await app.send("fees", self._sent_count)
        await until(lambda: self.booked.count(self._sent_count) >= times)

    async def run(self, *groups: str, **options: Any) -> None:
        async with self.build(*groups, **options) as app:
            await self.book_one(app, times=len(groups))


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    messages = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [message for message in messages if "is new in" in message]


@pytest.fixture(params=["redis", "worker"])
def url(request: pytest.FixtureRequest, valkey: Server) -> Iterator[str]:
    if request.param == "redis":
        yield valkey.url
        return
    with running_workers(valkey.url, count=1) as workers:
        yield f"kafka://{addresses_of(workers)}"


async def test_the_advice_for_a_rename_repeats_nothing(url: str, caplog: pytest.LogCaptureFixture) -> None:
    books = Books(url)
    await books.run("accounting")

    def stop_at_the_warning(record: logging.LogRecord) -> bool:
        if "is new in" in record.getMessage():
            raise RuntimeError(record.getMessage())
        return True

    logger = logging.getLogger("redbroker.app.handlers.start.forgotten_rename")
    logger.addFilter(stop_at_the_warning)
    try:
        with pytest.raises(RuntimeError) as stop:
            async with books.build("ledger") as app:
                await until(lambda: app.health()["failure"])
                raise RuntimeError(app.health()["failure"])
    finally:
        logger.removeFilter(stop_at_the_warning)
    assert books.booked == [1]
    [formerly] = re.findall(r"add formerly='(\w+)'", str(stop.value))
    caplog.clear()
    await books.run("ledger", formerly=formerly)
    assert (books.booked, list_warnings(caplog)) == ([1, 2], [])


@pytest.mark.virtual_time
@pytest.mark.parametrize(("old", "new"), [("accounting", "ledger"), ("books", "books2"), ("books-v1", "books-v2")])
async def test_a_group_that_is_meant_as_new_is_warned_once(
    valkey: Server, caplog: pytest.LogCaptureFixture, old: str, new: str
) -> None:
    books = Books(valkey.url)
    for group in (old, new, new):
        await books.run(group)
    [warning] = list_warnings(caplog)
    assert f"as the group {old!r}" in warning
    assert books.booked == [1, 1, 2, 3]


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
        await books.book_one(app)
    assert len(list_warnings(caplog)) == 1
    assert "cannot load" not in caplog.text


@pytest.mark.virtual_time
async def test_a_group_without_stored_handlers_is_known_by_its_members(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer_group, "remember_handler", lambda group, _: group)
    books = Books(valkey.url)
    await books.run("accounting")
    async with books.build("accounting") as old:
        await books.book_one(old)
        await books.run("ledger")
    assert len(list_warnings(caplog)) == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("first", "second", "options"),
    [
        (["a"], ["a", "b"], {}),
        (["a"], ["b"], {"service": "mails"}),
        (["a"], ["b"], {"auto_offset_reset": "latest"}),
        (["cache-0"], ["cache-1"], {}),
        (["cache-elsewhere"], ["cache-HOST"], {}),
        (["cache-UUID"], ["cache-UUID"], {}),
    ],
)
async def test_a_correct_program_is_not_warned(
    valkey: Server, caplog: pytest.LogCaptureFixture, first: list[str], second: list[str], options: dict[str, Any]
) -> None:
    def fill_in(names: list[str]) -> list[str]:
        return [name.replace("HOST", socket.gethostname()).replace("UUID", str(uuid4())) for name in names]

    books = Books(valkey.url)
    await books.run(*fill_in(first))
    async with books.build(*fill_in(second), **options) as app:
        await until(lambda: all(state["state"] == "joined" for state in app.health()["subscriptions"]))
    assert not list_warnings(caplog)
