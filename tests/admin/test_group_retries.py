"""The retry topics of a group are found without their source, and lose only the records that the preview has shown."""

import asyncio
from collections.abc import Iterator

import pytest

from redbroker import Connection, Producer
from tests.admin.dead_letters.test_reruns import Service, running, succeed
from tests.cli.test_group_rename import list_names, prepare
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


@pytest.mark.parametrize("group", ["simple", "with.dot"])
def test_retries_of_a_deleted_topic_are_moved_and_deleted(teams: Teams, group: str) -> None:
    topic = f"gone{len(group)}"
    prepare(teams, f"kept{len(group)}", group)
    retry_topic = prepare(teams, topic, group)
    succeed(teams.redis, f"topic delete {topic} --yes")
    preview = succeed(teams.redis, f"group delete {group} --retry-topics --dry-run")
    assert f"loses 2 unfinished retry records of {retry_topic}" in preview
    succeed(teams.redis, f"group rename {group} {group}-new --yes")
    succeed(teams.redis, f"group delete {group} --retry-topics --yes")
    assert retry_topic not in list_names(teams)
    succeed(teams.redis, f"topic create {topic}")
    service = Service(teams, topic, f"{group}-new")
    with running(service.app):
        service.wait_for_calls(2)


@pytest.mark.parametrize("attempt", [0, 2])
def test_a_record_that_arrives_during_the_question_is_not_deleted(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, attempt: int
) -> None:
    group = f"asked{attempt}"
    prepare(teams, group, group)
    retry_topic = f"{group}.{group}.retry-{attempt}"

    async def send() -> None:
        async with Connection(teams.storage.url) as connection, Producer(connection) as producer:
            await connection.engine.topics.ensure(retry_topic, 1)
            await producer.send(retry_topic, b"late")

    def send_and_confirm(*arguments: object, **keywords: object) -> bool:
        asyncio.run(send())
        return True

    monkeypatch.setattr("redbroker.cli.group.confirm", send_and_confirm)
    assert "1 new record since the preview" in teams.redis.error(f"group delete {group} --retry-topics")
    assert {group, retry_topic} <= list_names(teams)
