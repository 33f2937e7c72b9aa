"""The log line about records in the retry topics of a group without members."""

import logging
from typing import Any

import pytest

from redbroker import Connection
from redbroker.app.app import RedBroker
from redbroker.app.handlers.start.orphaned_retries import log_orphaned_retries
from redbroker.app.retries import Retry
from redbroker.engine.groups.offsets import Commit
from tests.support.apps import instance_of
from tests.support.waiting import until


async def test_unread_retries_are_a_warning_only_for_a_group_of_the_service(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    """A stopped neighbour looks like a renamed group."""
    caplog.set_level(logging.INFO, "redbroker")

    def service(group: str) -> RedBroker:
        app = RedBroker(connection)

        @app.topic("work", value=str, partitions=1).subscribe(
            group=group, retry=Retry(attempts=3, backoff_s=60, keep_order=False)
        )
        async def fails(text: str) -> None:
            raise ValueError("not now")

        return app

    async with service("old/name") as app:
        await app.send("work", "x")
        await until(
            lambda: instance_of(app).handlers[0].counts.retried == 1 and instance_of(app).handlers[0].pauses.postponed
        )
    line = "Group 'old/name' has at most 1 waiting retry record of work, and no member reads that topic."

    def list_levels() -> list[int]:
        return [record.levelno for record in caplog.records if line in record.getMessage()]

    for group, levels in (("old/name", []), ("new", [logging.INFO])):
        caplog.clear()
        async with service(group):
            assert list_levels() == levels
    caplog.clear()
    await log_orphaned_retries(connection.engine, [("work", "new"), ("other", "old/name")])
    assert list_levels() == [logging.WARNING]


async def test_a_retry_topic_is_deleted_during_the_check(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = connection.engine
    list_groups = engine.groups.list
    for name in ("work", "work.old.retry-1"):
        await engine.topics.create(name, 1)
    await engine.offsets.commit("old", [Commit("work", 0, 0)])

    async def deletes(**words: Any) -> Any:
        await engine.topics.delete("work.old.retry-1")
        found = await list_groups(**words)
        assert [each.name for each in found] == ["old"]
        return found

    monkeypatch.setattr(engine.groups, "list", deletes)
    await log_orphaned_retries(engine, [("work", "new")])
