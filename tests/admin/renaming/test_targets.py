"""Records that a user moves or sends to a group arrive where its service reads them, or they stay where they are."""

from collections.abc import Iterator

import pytest

from redbroker import Consumer
from tests.admin.dead_letters.test_reruns import Service, bury, create_with_record, running, succeed
from tests.cli.test_group_rename import load_offsets, prepare
from tests.support.teams import Teams, running_teams


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


@pytest.mark.slow
def test_retries_reach_a_running_service_that_may_only_read_its_own_prefix(teams: Teams) -> None:
    prepare(teams, "b.live", "live")
    succeed(teams.redis, "acl add alice -o read --topic b.live")
    service = Service(teams, "b.live", "a.live", has_login=True)
    with running(service.app):
        service.wait_for_calls(3)
        succeed(teams.redis, "group rename live a.live --retries-only --yes")
        service.wait_for_calls(5)


@pytest.mark.slow
def test_records_wait_for_a_stopped_service_where_its_login_may_read(teams: Teams) -> None:
    prepare(teams, "b.later", "later")
    succeed(teams.redis, "acl add alice -o read --topic b.later")
    succeed(teams.redis, "group rename later a.renamed --yes")
    renamed = Service(teams, "b.later", "a.renamed", has_login=True)
    with running(renamed.app):
        renamed.wait_for_calls(3)  # one new record, and two retries

    first = Service(teams, "b.later", "a.stopped", has_login=True)
    with running(first.app):
        first.wait_for_calls(3)
    bury(teams, "later.dlq", "b.later", "a.stopped")
    succeed(teams.redis, "dlq retry later.dlq --all --yes")
    stopped = Service(teams, "b.later", "a.stopped", has_login=True)
    with running(stopped.app):
        stopped.wait_for_calls(1)


@pytest.mark.slow
def test_retries_are_not_moved_to_a_plain_consumer(teams: Teams) -> None:
    retry_topic = prepare(teams, "clicks", "counter")
    succeed(teams.redis, "group seek plain --topic clicks --to 0 --yes")
    consumer = Consumer("clicks", storage=teams.storage.url, group_id="plain")
    with running(consumer) as portal:
        portal.call(anext, aiter(consumer))
        assert "reads no retry topics" in teams.redis.error("group rename counter plain --retries-only --yes")
    assert load_offsets(teams, "counter")[retry_topic] == 1


def test_a_rename_does_not_merge_two_groups_with_equal_offsets(teams: Teams) -> None:
    create_with_record(teams, "equal")
    for group in ("mailer", "billing"):
        service = Service(teams, "equal", group)
        with running(service.app):
            service.wait_for_calls(1)
    assert "has offsets of its own" in teams.redis.error("group rename mailer billing --yes")
    succeed(teams.redis, "group rename mailer notify --yes")
    assert "has offsets of its own" in teams.redis.error("group rename billing notify --yes")
    succeed(teams.redis, "group rename mailer notify --yes")


def test_a_record_of_a_retry_topic_does_not_run_again(teams: Teams) -> None:
    retry_topic = prepare(teams, "carts", "shop")
    assert "original record in carts" in teams.redis.error(f"group rerun shop {retry_topic} 0:0 --yes")
