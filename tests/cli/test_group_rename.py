"""`redbroker group rename`, and `group delete --retry-topics`: over Redis, and with a login."""

import asyncio
import re
from collections.abc import Iterator

import pytest

from redbroker import Connection, RedBroker
from redbroker.base.retry_topics import choose_retry_topic, format_group_retry_topic
from redbroker.features.streams.admin.applications import get_application_store
from tests.admin.dead_letters.test_reruns import Service, create_with_record, running
from tests.support.members import Member
from tests.support.teams import Commands, Teams, running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


def prepare(teams: Teams, topic: str, group: str, retry_topic: str = "") -> str:
    """Let a group have read two of three records, and the first of three retries. Return its retry topic."""
    retry_topic = retry_topic or choose_retry_topic(topic, group, 2)
    lines = teams.file("lines", "one\ntwo\nthree\n")
    headers = ["attempt=2", "due-ms=99", f"origin={topic}/0/0/1", f"group={group}"]
    teams.redis.out(f"topic create {topic} {retry_topic} --partitions 1")
    teams.redis.out(f"produce {topic} --file {lines}")
    teams.redis.out(f"produce {retry_topic} --file {lines}", *(f"-Hredbroker-{header}" for header in headers))
    teams.redis.out(f"group seek {group} --topic {topic} --to 2 --yes")
    teams.redis.out(f"group seek {group} --topic {retry_topic} --to 1 --yes")
    return retry_topic


def load_offsets(teams: Teams, group: str) -> dict[str, int]:
    return {row["topic"]: row["committed"] for row in teams.redis.json(f"group describe {group}")["partitions"]}


def list_names(teams: Teams) -> set[str]:
    topic_names = {row["topic"] for row in teams.redis.json("topic list")}
    return topic_names | {row["group"] for row in teams.redis.json("group list")}


@pytest.mark.parametrize("way", ["redis", "login"])
def test_a_group_is_renamed_and_then_deleted_with_its_retry_topics(teams: Teams, way: str) -> None:
    run: Commands = teams.redis if way == "redis" else teams.user("alice")
    topic = f"a.{way}"
    old = f"a.{way}-old"
    new = f"a.{way}-new"
    old_retries = prepare(teams, topic, old)
    preview = run.out(f"group rename {old} {new} --dry-run")
    assert preview == f"dry run: give group {new} 1 offset ({topic}) and 2 waiting retry records of group {old}\n"
    assert "add --yes" in run.error(f"group rename {old} {new}")
    assert new not in list_names(teams)

    offsets = [{"topic": topic, "partition": 0, "offset": 2}]
    assert run.json(f"group rename {old} {new} --yes") == {"from": old, "to": new, "offsets": offsets, "retries": 2}
    assert run.json(f"group rename {old} {new} --yes")["retries"] == 0
    assert "configs and ACLs are not copied" in run(f"group rename {old} {new} --yes").err
    assert run.out(f"consume {choose_retry_topic(topic, new, 2)}") == "two\nthree\n"
    assert load_offsets(teams, new) == {topic: 2, choose_retry_topic(topic, new, 2): None}
    assert run.json(f"group describe {new}")["lag"] == 3
    assert load_offsets(teams, old) == {topic: 2, old_retries: 3}

    assert run.json(f"group delete {old} --retry-topics --yes") == [{"deleted": old}, {"deleted_topic": old_retries}]
    assert not {old, old_retries} & list_names(teams)


def test_a_deletion_only_offers_to_delete_retry_topics(teams: Teams) -> None:
    prepare(teams, "offer", "kept")
    assert "loses 2 unfinished retry records" in teams.redis("group delete kept --retry-topics --dry-run").err
    result = teams.redis("group delete kept --yes")
    assert result.out == "deleted kept\n"
    assert "without --retry-topics, these topics stay: offer.kept.retry-2" in result.err
    assert "offer.kept.retry-2" in list_names(teams)


def test_a_retry_topic_that_another_group_may_use_is_not_deleted(teams: Teams) -> None:
    prepare(teams, "shared.eu", "tax")
    teams.redis.out("topic create shared")
    teams.redis.out("group seek eu.tax --topic shared --to 0 --yes")
    assert teams.redis.out("group delete eu.tax --retry-topics --yes") == "deleted eu.tax\n"


def test_a_group_with_its_own_offsets_gets_only_retries(teams: Teams) -> None:
    prepare(teams, "used", "first")
    create_with_record(teams, "unrelated")
    for topic, group, record_count in (("used", "second", 3), ("unrelated", "third", 1)):
        service = Service(teams, topic, group)
        with running(service.app):
            service.wait_for_calls(record_count)
    assert "has offsets of its own" in teams.redis.error("group rename first second --yes")
    assert "third does not read used" in teams.redis.error("group rename first third --retries-only --yes")
    assert "only handlers of `subscribe`" in teams.redis("group rename first second --retries-only --dry-run").err
    assert teams.redis.json("group rename first second --retries-only --yes")["retries"] == 2
    assert load_offsets(teams, "second") == {"used": 3, "used.second.retry-2": None}


def test_the_retries_of_a_deleted_group_do_not_return_with_its_name(teams: Teams) -> None:
    prepare(teams, "back", "there")
    teams.redis.out("group rename there away --yes")
    teams.redis.out("group delete there --yes")
    assert "fix: redbroker topic delete back.there.retry-2" in teams.redis.error("group rename away there --yes")


def test_groups_with_members_and_groups_with_more_state_are_refused(teams: Teams) -> None:
    prepare(teams, "busy", "stopped")

    async def create_groups() -> None:
        app = RedBroker(teams.storage.url)
        app.queue("jobs", value=str)
        async with app, Connection(teams.storage.url) as connection:
            await get_application_store(connection.engine).change("counts", lambda _: b'{"id": "counts"}')
            await Member(connection.engine.groups, "running", "worker-7").enter()

    asyncio.run(create_groups())
    for name, reason in (("running", "1 member"), ("jobs", "a queue"), ("counts", "a stream application")):
        assert reason in teams.redis.error(f"group rename {name} other --yes")
        assert reason in teams.redis.error(f"group rename stopped {name} --yes")
    assert "the same" in teams.redis.error("group rename stopped stopped --yes")


def test_a_dead_letter_of_the_old_name_reaches_the_new_one(teams: Teams) -> None:
    handled = []

    async def run_service(group: str) -> None:
        app = RedBroker(teams.storage.url)

        @app.topic("parcels", value=str, partitions=1).subscribe(group=group, dlq="parcels.dlq")
        async def ship(parcel: str) -> None:
            if group == "shipper":
                raise ValueError("no address")
            handled.append(parcel)

        async with app:
            if group == "shipper":
                await app.send("parcels", "tea")
            await until(lambda: handled or app.health()["subscriptions"][0]["dead"])

    asyncio.run(run_service("shipper"))
    teams.redis.out("group rename shipper shipping --yes")
    teams.redis.out("dlq retry parcels.dlq --all --yes")
    assert teams.redis.json("group rename shipper shipping --retries-only --yes")["retries"] == 0
    asyncio.run(run_service("shipping"))
    assert handled == ["tea"]


def test_retries_for_the_topic_of_another_team_keep_the_prefix_of_their_group(teams: Teams) -> None:
    prepare(teams, "b.events", "a.reader", format_group_retry_topic("b.events", "a.reader", 2))
    teams.user("admin").out("acl add alice -o read --topic b.events")
    teams.user("alice").out("group rename a.reader a.listener --yes")
    assert teams.user("alice").out(f"consume {format_group_retry_topic('b.events', 'a.listener', 2)}") == "two\nthree\n"


def test_retries_that_a_user_cannot_see_are_not_left_behind(teams: Teams) -> None:
    retry_topic = prepare(teams, "b.news", "a.unseen")
    teams.user("admin").out("acl add alice -o read --topic b.news")
    assert f"-o read --topic {retry_topic}" in teams.user("alice").error("group rename a.unseen a.seen --yes")
    assert "a.seen" not in list_names(teams)


@pytest.mark.parametrize(
    ("case", "denied", "line"),
    [
        (0, "-o read --group {old}", "group rename {old} {new}"),
        (1, "-o read --group {new}", "group rename {old} {new}"),
        (2, "-o read --topic {topic}", "group rename {old} {new}"),
        (3, "-o read --topic {old_retries}", "group rename {old} {new}"),
        (4, "-o write --topic {old_retries}", "group rename {old} {new}"),
        (5, "-o create --topic {new_retries}", "group rename {old} {new}"),
        (6, "-o write --topic {new_retries}", "group rename {old} {new}"),
        (7, "-o delete --topic {old_retries}", "group delete {old} --retry-topics"),
        (8, "-o delete --group {old}", "group delete {old} --retry-topics"),
    ],
)
def test_without_one_permission_nothing_changes(teams: Teams, case: int, denied: str, line: str) -> None:
    names = {"topic": f"a.topic{case}", "old": f"a.old{case}", "new": f"a.new{case}"}
    names["old_retries"] = prepare(teams, names["topic"], names["old"])
    names["new_retries"] = choose_retry_topic(names["topic"], names["new"], 2)
    denied = denied.format_map(names)
    teams.user("admin").out(f"acl add alice --deny {denied}")
    names_before = list_names(teams)
    assert denied in teams.user("alice").error(line.format_map(names), "--yes")
    assert list_names(teams) == names_before
    assert load_offsets(teams, names["old"])[names["old_retries"]] == 1


@pytest.mark.parametrize("way", ["redis", "login"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_dead_letter_of_the_old_name_belongs_to_the_new_group(teams: Teams, way: str, is_deleted: bool) -> None:
    run: Commands = teams.redis if way == "redis" else teams.user("alice")
    topic = f"a.{way}-{is_deleted}"
    old = f"{topic}-old"
    new = f"{topic}-new"

    async def fail_once() -> None:
        app = RedBroker(teams.storage.url)
        failures = []

        @app.topic(topic, key=str, value=str, partitions=1).subscribe(group=old, dlq=f"{topic}.dlq")
        async def fail(value: str) -> None:
            failures.append(value)
            raise ValueError("declined")

        async with app:
            await app.send(topic, "order", key=topic)
            await until(lambda: failures)

    asyncio.run(fail_once())
    run.out(f"group rename {old} {new} --yes")
    if is_deleted:
        run.out(f"group delete {old} --retry-topics --yes")
    trace = run.out(f"trace {topic}")
    assert re.search(f"{new} +dead", trace)
    assert old not in trace
    run.out(f"dlq retry {topic}.dlq --all --yes")
    assert run.out(f"consume {choose_retry_topic(topic, new, 0)}").count("order") == 1
    assert run.json(f"group describe {new}")["lag"] == 1


def fail_on_one_record(teams: Teams, topic: str, group: str) -> None:
    """Let a group make a dead letter of a record whose key is the name of its topic."""

    async def run_service() -> None:
        app = RedBroker(teams.storage.url)

        @app.topic(topic, key=str, value=str, partitions=1).subscribe(group=group, dlq=f"{topic}.dlq")
        async def fail(value: str) -> None:
            raise ValueError("declined")

        async with app:
            await app.send(topic, "order", key=topic)
            await until(lambda: app.health()["subscriptions"][0]["dead"])

    asyncio.run(run_service())


def test_a_renamed_group_gets_no_second_name(teams: Teams) -> None:
    prepare(teams, "twice", "one")
    teams.redis.out("group rename one typo --yes")
    assert "redbroker group rename typo two" in teams.redis.error("group rename one two --yes")
    assert teams.redis.json("group rename typo two --yes")["retries"] == 2


@pytest.mark.parametrize("way", ["redis", "login"])
def test_a_repair_that_was_moved_and_then_deleted_is_not_done(teams: Teams, way: str) -> None:
    run: Commands = teams.redis if way == "redis" else teams.user("alice")
    topic = f"a.lost-{way}"
    fail_on_one_record(teams, topic, f"{topic}-old")
    run.out(f"dlq retry {topic}.dlq --all --yes")
    run.out(f"group rename {topic}-old {topic}-new --yes")
    run.out(f"group delete {topic}-new --retry-topics --yes")
    assert re.search(f"{topic}-old +unknown .*has moved its retry", run.out(f"trace {topic}"))
    run.out(f"topic trim {choose_retry_topic(topic, f'{topic}-old', 0)} --before 1 --yes")
    assert re.search(f"{topic}-old +resent", run.out(f"trace {topic}"))


def test_after_an_ended_rename_the_trace_claims_nothing_for_either_group(teams: Teams) -> None:
    fail_on_one_record(teams, "ended", "before")
    teams.redis.out("group rename before after --yes")
    teams.redis.out("group seek before --topic ended --to 0 --yes")
    teams.redis.out("group delete before --yes")
    trace = teams.redis.out("trace ended")
    assert re.search("after +unknown", trace)
    assert "The group no longer exists." in trace
    assert "dlq retry" not in trace


def test_a_deletion_warns_of_retries_that_the_user_cannot_see(teams: Teams) -> None:
    retry_topic = prepare(teams, "b.feed", "a.blind")
    teams.user("admin").out("acl add alice -o read --topic b.feed")
    result = teams.user("alice")("group delete a.blind --retry-topics --yes")
    assert "has 2 waiting retry records of b.feed" in result.err
    assert retry_topic in list_names(teams)


def test_only_a_topic_with_dead_letters_can_be_dismissed(teams: Teams) -> None:
    fail_on_one_record(teams, "plain", "picky")
    assert "plain is no dead-letter topic" in teams.redis.error("dlq dismiss plain --all --yes")
