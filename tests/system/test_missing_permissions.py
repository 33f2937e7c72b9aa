"""A repair that lacks one permission names it, and does not say that there is nothing to repair."""

from collections.abc import Iterator

import pytest

from redbroker import RedBroker, Retry
from tests.admin.dead_letters.test_reruns import bury, create_with_record, running, succeed
from tests.support.servers import wait_until
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


def test_a_list_names_the_topics_that_it_could_not_read(teams: Teams) -> None:
    bury(teams, "b.dead", "b.orders", "b.billing")
    succeed(teams.redis, "acl add alice -o describe --topic b.dead")
    alice = teams.user("alice")
    wait_until(lambda: "you lack the permission Read: b.dead" in succeed(alice, "dlq list"))
    assert "no topic has dead letters" not in succeed(alice, "dlq list")


def test_a_rename_names_the_permission_on_the_topic_of_its_retries(teams: Teams) -> None:
    create_with_record(teams, "a.mails")
    app = RedBroker(teams.storage.url)
    calls = []

    @app.topic("a.mails").subscribe(group="a.mailer", retry=Retry(attempts=2, backoff_s=300, keep_order=False))
    async def mail(value: bytes) -> None:
        calls.append(value)
        raise ConnectionError

    with running(app):
        wait_until(lambda: calls)
    succeed(teams.redis, "acl add alice --deny -o describe --topic a.mails")
    alice = teams.user("alice")
    wait_until(lambda: "Describe Topic on a.mails" in alice("group rename a.mailer a.notifier --dry-run").err)
    assert "the permission Describe" in succeed(alice, "group resend-skipped a.mailer --yes")


def test_partitions_are_not_added_behind_a_group_and_records_that_the_user_may_not_see(teams: Teams) -> None:
    create_with_record(teams, "b.growing")
    app = RedBroker(teams.storage.url)
    calls = []

    @app.topic("b.growing").subscribe(group="b.secret")
    async def fail(value: bytes) -> None:
        calls.append(value)
        raise ConnectionError

    with running(app):
        wait_until(lambda: calls)
    succeed(teams.redis, "acl add alice -o alter --topic b.growing")
    alice = teams.user("alice")
    wait_until(lambda: "you may not read them" in alice("topic add-partitions b.growing --to 9").err)
    assert "a group that you may not see" in alice.error("topic add-partitions b.growing --to 9")
    succeed(alice, "topic add-partitions b.growing --to 9 --force")
