"""A record goes to one group alone. If that group would not read it, the command refuses, or says that it waits."""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal

from redbroker import BatchContext, Connection, Consumer, Context, RedBroker, Retry
from redbroker.admin.dead_letters import siblings
from redbroker.admin.dead_letters.reruns import plan_rerun, rerun
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.retry_topics import format_group_retry_topic
from redbroker.engine.audit.stored_audit import Part
from redbroker.engine.interface import require_redis
from tests.support.notes import noted
from tests.support.servers import Server, wait_until
from tests.support.teams import Commands, Teams, running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


class Service:
    """One subscription. It notes the value, origin and attempt of each call."""

    def __init__(self, teams: Teams, topic: str, group: str, *, has_login: bool = False, **options: Any) -> None:
        if has_login:
            self.app = RedBroker(
                f"kafka://{teams.servers.addresses['sasl_ssl']}",
                kafka_username="alice",
                kafka_password_file=teams.file("alice", "alice-secret\n"),
                kafka_tls_ca_file=teams.servers.authority.ca,
            )
        else:
            self.app = RedBroker(teams.storage.url)
        self.calls: list[tuple[bytes, str, int]] = []

        @self.app.topic(topic).subscribe(group=group, formerly=False, **options)
        async def handle(value: bytes, ctx: Context) -> None:
            self.calls.append((value, f"{ctx.origin.topic}:{ctx.origin.offset}", ctx.attempt))

    def wait_for_calls(self, count: int) -> None:
        asyncio.run(until(lambda: len(self.calls) >= count))


@contextmanager
def running(client: AbstractAsyncContextManager[Any]) -> Iterator[BlockingPortal]:
    """Run an app or a consumer in another thread during the block, because commands need the main thread."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(client):
        yield portal


def create_with_record(teams: Teams, topic: str) -> None:
    teams.redis.out(f"topic create {topic} -p 1")
    teams.redis.out(f"produce {topic} --file", teams.file("record", "tea\n"))


def bury(teams: Teams, dlq: str, topic: str, *groups: str, value: str = "tea") -> None:
    """Write a dead letter of the record `topic:0:0` for each group."""
    for group in groups:
        headers = ["attempt=3", f"origin={topic}/0/0/1700000000000", f"group={group}", "cause=ValueError: no"]
        options = [f"-Hredbroker-{header}" for header in headers]
        teams.redis.out(f"produce {dlq} -p 0 --file", teams.file("record", f"{value}\n"), *options)


def succeed(commands: Commands, line: str, *more: str) -> str:
    """Run a command that must succeed, and return its output and its notes."""
    result = commands(line, *more)
    assert result.code == 0, result
    return result.out + result.err


def test_a_login_reruns_and_repairs_for_one_group(teams: Teams) -> None:
    create_with_record(teams, "a.orders")
    bury(teams, "a.dead", "a.orders", "a.billing")
    alice = teams.user("alice")
    billing = Service(teams, "a.orders", "a.billing", has_login=True)
    with running(billing.app):
        billing.wait_for_calls(1)
        topics = succeed(teams.redis, "topic list --format json")
        assert "inbox" in succeed(alice, "group rerun a.billing a.orders 0:0 --dry-run --force")
        preview = succeed(alice, "dlq retry a.dead --all --dry-run")
        assert "1 to the group a.billing" in preview
        assert "permission" in teams.user("bob").error("group rerun a.billing a.orders 0:0 --yes")
        assert "no record a.orders:0:1" in alice.error("group rerun a.billing a.orders 0:1 --yes")
        assert "no record a.orders:7:0" in alice.error("group rerun a.billing a.orders 7:0 --yes")
        assert "retry-0" not in topics + succeed(teams.redis, "topic list --format json")

        succeed(alice, "group rerun a.billing a.orders 0:0 --yes --force")  # the commit may be pending
        billing.wait_for_calls(2)
        correction = teams.file("correction", "milk")
        succeed(alice, "dlq retry a.dead 0:0 --yes --value", correction)
        billing.wait_for_calls(3)
    assert billing.calls == [(value, "a.orders:0", 1) for value in (b"tea", b"tea", b"milk")]
    assert succeed(teams.redis, "consume a.orders") == "tea\n"


def test_the_repairs_of_a_login_are_in_the_audit_log(teams: Teams) -> None:
    """`group rerun` is not: it only sends a record."""
    create_with_record(teams, "a.audited")
    bury(teams, "a.audited.dlq", "a.audited", "a.audited-old", "a.audited-other")
    succeed(teams.redis, "group seek a.audited-old --topic a.audited --to end --yes")
    alice = teams.user("alice")
    succeed(alice, "dlq dismiss a.audited.dlq 0:1 --yes")
    succeed(alice, "dlq resend a.audited.dlq 0:0 --yes")
    succeed(alice, "group rename a.audited-old a.audited-new --yes")
    expected_changes = {
        ("dismiss dead letters", "a.audited.dlq"),
        ("resend dead letters", "a.audited.dlq"),
        ("store rename", "a.audited-old"),
    }

    async def load_changes_of_alice() -> set[tuple[str | None, str | None]]:
        changes = set()
        async with Connection(teams.storage.url) as connection:
            for part in Part:
                lines, _ = await connection.engine.stored_audit.read(part)
                for _, _, fields in lines:
                    if fields.get("principal") == "User:alice":
                        changes.add((fields.get("change"), fields.get("topic") or fields.get("group")))
        return changes

    wait_until(lambda: expected_changes <= asyncio.run(load_changes_of_alice()))


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_service_on_the_topic_of_another_team_gets_a_topic_that_it_may_read(teams: Teams, attempts: int) -> None:
    topic = f"b.stock{attempts}"
    group = f"a.shop{attempts}"
    create_with_record(teams, topic)
    succeed(teams.redis, f"acl add alice -o read --topic {topic}")
    shop = Service(teams, topic, group, has_login=True, retry=Retry(attempts=attempts, keep_order=False))
    with running(shop.app):
        shop.wait_for_calls(1)
        # The owner of the topic may not write to the prefix of the group.
        succeed(teams.redis, f"acl add bob -o describe --group {group}")
        assert "Write Topic" in teams.user("bob").error(f"group rerun {group} {topic} 0:0 --yes")
        output = succeed(teams.redis, f"group rerun {group} {topic} 0:0 --yes --force")
        assert format_group_retry_topic(topic, group, attempt=0) in output
        shop.wait_for_calls(2)
        bury(teams, f"{group}.dlq", topic, group)
        succeed(teams.user("alice"), f"dlq retry {group}.dlq --all --yes")
        shop.wait_for_calls(3)


def test_a_service_that_may_read_no_retry_topic_is_refused(teams: Teams) -> None:
    create_with_record(teams, "b.prices")
    succeed(teams.redis, "acl add alice -o read --topic b.prices --group guest")
    guest = Service(teams, "b.prices", "guest", has_login=True)
    with running(guest.app):
        guest.wait_for_calls(1)
        assert "-o read --topic b.prices.guest.retry-0" in teams.redis.error("group rerun guest b.prices 0:0 --yes")


def test_a_record_waits_for_a_stopped_service_that_begins_at_the_end(teams: Teams) -> None:
    create_with_record(teams, "visits")
    first = Service(teams, "visits", "count")
    with running(first.app):
        first.wait_for_calls(1)
    bury(teams, "visits.dlq", "visits", "count")
    waits = "Records wait in visits.count.retry-0"
    assert waits in succeed(teams.redis, "group rerun count visits:0:0 --yes")
    assert waits in succeed(teams.redis, "dlq retry visits.dlq --all --yes")
    second = Service(teams, "visits", "count", auto_offset_reset="latest")
    with running(second.app):
        second.wait_for_calls(2)
    assert second.calls == [(b"tea", "visits:0", 1)] * 2


def test_dead_letters_stay_open_if_their_group_would_not_read_them(teams: Teams) -> None:
    create_with_record(teams, "clicks")
    create_with_record(teams, "views")
    bury(teams, "clicks.dlq", "clicks", "plain", "gone", "viewer", "")
    viewer = Service(teams, "views", "viewer")
    consumer = Consumer("clicks", storage=teams.storage.url, group_id="plain", auto_offset_reset="earliest")
    with running(viewer.app), running(consumer) as portal:
        portal.call(anext, aiter(consumer))
        viewer.wait_for_calls(1)
        error = teams.redis.error("dlq retry clicks.dlq --all --yes")
    for reason in ("plain reads no retry topics", "no group gone", "viewer does not read clicks", "names no group"):
        assert reason in error
    assert "resend 1 record " in succeed(teams.redis, "dlq resend clicks.dlq --all --dry-run")
    assert succeed(teams.redis, "consume clicks") == "tea\n"


def test_a_rerun_is_audited(valkey: Server, tmp_path: Path) -> None:
    cluster = Teams(tmp_path, valkey, servers=None)
    create_with_record(cluster, "orders")
    billing = Service(cluster, "orders", "billing")
    with running(billing.app):
        billing.wait_for_calls(1)
    noted(valkey)  # removes the lines so far
    cluster.redis.out("group rerun billing orders 0:0 --yes")
    assert noted(valkey) == ["create topic orders.billing.retry-0 1", "rerun record billing orders 0 0"]


def test_a_job_returns_to_its_queue(teams: Teams) -> None:
    app = RedBroker(teams.storage.url)
    app.queue("mails")
    with running(app.sending()):
        bury(teams, "mails.dlq", "mails", "mails")
    assert "1 to mails\n" in succeed(teams.redis, "dlq retry mails.dlq --all --yes")
    assert "is a job" in teams.redis.error("group rerun mails mails 0:0 --yes")


def test_a_login_appends_a_record_once_for_the_dead_letter_that_it_names_and_for_the_others(teams: Teams) -> None:
    teams.redis.out("topic create a.carts")
    bury(teams, "a.carts.dlq", "a.carts", "billing", "mailer", "stock")
    alice = teams.user("alice")
    result = alice.json("dlq resend a.carts.dlq 0:1 --yes")
    assert (result["sent"], result["merged"]) == ({"a.carts": 1}, 2)
    assert alice.json("dlq resend a.carts.dlq --all --yes")["sent"] == {}
    assert alice.json("dlq resend a.carts.dlq 0:0 0:2 --yes")["sent"] == {"a.carts": 1}


def test_a_named_dead_letter_is_compared_only_with_those_of_its_value(teams: Teams) -> None:
    teams.redis.out("topic create drinks")
    bury(teams, "drinks.dlq", "drinks", "billing", "mailer", value="milk")
    bury(teams, "drinks.dlq", "drinks", "billing", "mailer")
    with patch.object(siblings.Siblings, "add", autospec=True, side_effect=siblings.Siblings.add) as add:
        result = teams.redis.json("dlq resend drinks.dlq 0:3 --yes")
    assert (result["sent"], result["merged"]) == ({"drinks": 1}, 1)
    assert {call.args[1].record.offset for call in add.call_args_list} == {2, 3}


def test_the_command_warns_if_not_all_dead_letters_are_compared(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(siblings, "COMPARED_MAX", 2)
    teams.redis.out("topic create many")
    bury(teams, "many.dlq", "many", "billing", "mailer", "stock")
    result = teams.redis("dlq resend many.dlq --all --yes")
    assert "too many open dead letters" in result.err
    assert result.out.startswith("resent 2 records")


@pytest.mark.parametrize("missing", ["nothing", "read", "describe", "write", "create"])
def test_a_rerun_needs_each_permission_of_the_manual_before_it_changes_anything(teams: Teams, missing: str) -> None:
    topic = f"without-{missing}"
    rerun_topic = f"{topic}.{topic}.retry-0"
    create_with_record(teams, topic)
    service = Service(teams, topic, group=topic)
    with running(service.app):
        service.wait_for_calls(1)
    resources = {
        "read": f"--topic {topic}",
        "describe": f"--group {topic}",
        "write": f"--topic {rerun_topic}",
        "create": f"--topic {rerun_topic}",
    }
    teams.redis.out(f"acl add bob -o describe --topic {topic}")
    for operation in resources.keys() - {missing}:
        teams.redis.out(f"acl add bob -o {operation} {resources[operation]}")
    result = teams.user("bob")(f"group rerun {topic} {topic} 0:0 --yes")
    is_allowed = missing == "nothing"
    assert (result.code == 0) == is_allowed, result
    assert (teams.redis(f"topic describe {rerun_topic}").code == 0) == is_allowed
    assert is_allowed or f"permission {missing.title()}" in result.err


@pytest.mark.virtual_time
@pytest.mark.parametrize("batch", [None, 5])
@pytest.mark.parametrize("succeeding_attempt", [1, 2])
async def test_each_rerun_with_exactly_once_sends_its_delayed_job(
    valkey: Server, batch: int | None, succeeding_attempt: int
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int, partitions=1)
    reminders = app.queue("reminders", value=int)
    reminded: list[int] = []

    async def bill(order: int, ctx: Context) -> None:
        await reminders.send(order, delay=3)
        assert ctx.attempt == succeeding_attempt

    async def bill_all(orders: list[int], ctx: BatchContext) -> None:
        for order, record in zip(orders, ctx.records, strict=True):
            with record:
                await reminders.send(order, delay=3)
                assert record.attempt == succeeding_attempt

    @reminders.worker()
    async def remind(order: int) -> None:
        reminded.append(order)

    options: dict[str, Any] = {"exactly_once": True, "retry": Retry(attempts=2), "batch": batch}
    orders.subscribe(group="billing", **options)(bill_all if batch else bill)
    async with app:
        cluster = OverRedis(require_redis(app.connection.engine), ADMIN_EXTENSIONS)
        await orders.send(7)
        for _ in range(2):
            await asyncio.sleep(20)
            plan = await plan_rerun(cluster, "billing", cluster.get_topics()["orders"], 0, 0)
            await rerun(cluster, app.connection, plan)
        await asyncio.sleep(20)
    assert reminded == [7, 7, 7]
