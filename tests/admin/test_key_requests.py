"""Many waiting keys are given up, or tried now. The referees are the handler's calls, and the dead letters."""

import asyncio
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import Connection, RedBroker, Retry
from redbroker.admin.key_requests import plan_key_request, request_and_wait
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports.problems import waiting_work
from redbroker.app.handlers import key_reporter
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.audit.stored_audit import Part
from redbroker.security.acls import Operation, ResourceType
from tests.admin.test_giving_up_outcome import WAIT_S, Shop
from tests.support.console import allow, as_alice, running_console
from tests.support.servers import wait_until
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


@pytest.fixture(autouse=True)
def quick_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_reporter, "REFRESH_S", 0.2)


def describe(shop: Shop) -> Any:
    return shop.teams.redis.json(f"group describe {shop.name}")


def wait_for_keys(shop: Shop, count: int) -> None:
    wait_until(lambda: shop.list_keys() and describe(shop)["waiting_key_count"] == count, WAIT_S)


def call(shop: Shop, work: Any) -> Any:
    """Return the result of an async function that gets the cluster."""

    async def connect_and_call() -> Any:
        async with Connection(shop.teams.storage.url) as connection:
            return await work(OverRedis(connection.engine, ADMIN_EXTENSIONS))

    return asyncio.run(connect_and_call())


def count_audit_lines(shop: Shop, event: str) -> int:
    async def load_lines(cluster: OverRedis) -> list[Any]:
        return [line for part in Part for line in (await cluster.engine.stored_audit.read(part))[0]]

    return sum(event in str(line) and shop.name in str(line) for line in call(shop, load_lines))


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_positions_a_cause_and_all_reach_keys_that_are_not_listed(teams: Teams, scheme: str) -> None:
    shop = Shop(teams, "bulk", scheme)
    name = shop.name
    command = f"group give-up {name}"
    shop.send(*(f"{number:03}-bug" for number in range(120)), "zoe-hopeless", "kim-1", "119-later")
    with shop.run():
        wait_for_keys(shop, 122)
        assert "give up 122 waiting keys" in shop.commands.out(f"{command} --all --dry-run")
        assert "2 dead letters" in shop.commands.out(f"{command} {name}:0:0 {name}:0:118 --yes")
        missed = shop.commands(f"{command} {name}:0:1 {name}:0:118 --yes")
        assert (missed.code, "has missed 1 record" in missed.err) == (1, True)
        assert shop.commands.json(f"{command} --cause hunter2 --yes")["dead"] == 0  # a secret cannot be guessed
        assert shop.commands.json(f"{command} --cause KeyError --yes")["dead"] == 117
        assert sorted(shop.list_keys()) == [("kim", 1), ("zoe", 1)]
        assert "no key waits" in shop.commands.out(f"{command} --cause KeyError --yes")
        shop.failing.clear()
        assert "tried 2 records: 1 dead letter, 1 succeeded" in shop.commands.out(f"{command} --all --yes")
        assert not shop.list_keys()
    assert shop.handled == ["119-later", "kim-1"]
    assert "121 dead letters" in shop.commands.out(f"dlq dismiss {name}.dlq --all --dry-run")
    wait_until(lambda: count_audit_lines(shop, "give up records") == 5, WAIT_S)


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_try_now_makes_one_attempt_and_the_next_is_shown(
    teams: Teams, scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting_work, "KEY_WAIT_S", 0.1)
    shop = Shop(teams, "now", scheme)
    name = shop.name
    shop.send("kim-1", "kim-2", "zoe-hopeless")
    with shop.run():
        wait_for_keys(shop, 2)
        assert re.search(r"next in (9|10) m", shop.commands.out(f"group describe {name}"))
        wait_until(lambda: "Its next attempt comes in" in " ".join(teams.redis("doctor").out.split()), WAIT_S)
        [outcome] = shop.commands.json("trace zoe")["records"][-1]["groups"]
        assert outcome["due_ms"] > (time.time() + 500) * 1000
        shop.failing.clear()
        assert "1 succeeded, 1 failed again" in shop.commands.out(f"group try-now {name} --all --yes")
        time.sleep(1)  # the member sees the request several more times
        assert [row["attempts"] for row in describe(shop)["waiting_keys"]] == [2]
        assert shop.commands.json(f"group try-now {name} {name}:0:2 --yes")["failed"] == 1
    assert shop.handled == ["kim-1", "kim-2"]
    assert "start its service" in shop.commands.error(f"group try-now {name} --all --yes")
    wait_until(lambda: count_audit_lines(shop, "try records now") == 2, WAIT_S)


@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize("batch", [None, 10])
def test_only_the_bad_records_are_given_up_and_each_once(teams: Teams, batch: int | None, exactly_once: bool) -> None:
    shop = Shop(teams, f"once-{batch}-{exactly_once}")
    name = shop.name
    shop.send("ann-1", "kim-bug", "bob-1", "kim-2", "zoe-bug", "zoe-2")
    app = RedBroker(shop.url, service_name=name)
    retry = Retry(attempts=None, keep_order=True, backoff="fixed", backoff_s=600)
    options: dict[str, Any] = {}
    if batch:  # its keys only wait in an outage
        retry = Retry(outage_on=(KeyError,))
        options = {"batch": batch}

    @app.topic(name).subscribe(group=name, retry=retry, dlq=f"{name}.dlq", exactly_once=exactly_once, **options)
    async def bill(given: Any) -> None:
        values = [value.decode() for value in (given if batch else [given])]
        if any(value.endswith("bug") for value in values):
            raise KeyError("IT")
        shop.handled += values

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
        wait_until(lambda: {("kim", 2), ("zoe", 2)} <= set(shop.list_keys()), WAIT_S)
        assert shop.commands.json(f"group give-up {name} --all --yes")["dead"] == 2
        wait_until(lambda: len(shop.handled) >= 4, WAIT_S)
    assert sorted(shop.handled) == ["ann-1", "bob-1", "kim-2", "zoe-2"]
    assert "2 dead letters" in shop.commands.out(f"dlq dismiss {name}.dlq --all --dry-run")


def test_records_that_fail_later_are_left_alone(teams: Teams) -> None:
    shop = Shop(teams, "later")
    shop.send("ann-bug", "ann-second-bug")
    with shop.run():
        wait_for_keys(shop, 1)
        plan = call(shop, lambda cluster: plan_key_request(cluster, shop.name, "give-up"))
        shop.send("bob-bug")
        wait_for_keys(shop, 2)
        for _ in range(2):
            progress = call(shop, lambda cluster: request_and_wait(cluster, shop.name, plan.request, stall_s=WAIT_S))
            assert (progress["dead"], progress["pending"]) == (1, 0)
        time.sleep(1)
        assert sorted(row["offset"] for row in describe(shop)["waiting_keys"]) == [1, 2]
    assert count_audit_lines(shop, "give up records") == 1


def test_the_next_owner_does_not_follow_a_request_for_the_former_one(teams: Teams) -> None:
    shop = Shop(teams, "moved")
    shop.send("ann-bug")
    with shop.run():
        wait_for_keys(shop, 1)
        plan = call(shop, lambda cluster: plan_key_request(cluster, shop.name, "give-up"))
    with shop.run():
        wait_for_keys(shop, 1)
        progress = call(shop, lambda cluster: request_and_wait(cluster, shop.name, plan.request, stall_s=WAIT_S))
        assert (progress["dead"], progress["lost_members"]) == (0, 1)
        time.sleep(1)
        assert shop.list_keys() == [("ann", 1)]


def test_keys_of_an_outage_are_tried_and_given_up(teams: Teams) -> None:
    shop = Shop(teams, "away")
    shop.send("kim-1")
    with shop.run(retry=Retry(outage_on=(ConnectionError,))):
        wait_for_keys(shop, 1)
        assert describe(shop)["waiting_keys"][0]["due_ms"] is None
        assert shop.commands.json(f"group try-now {shop.name} --all --yes")["failed"] == 1
        result = shop.commands(f"group give-up {shop.name} --all --yes")
        assert "by themselves" in result.err
        assert "1 dead letter" in result.out


@pytest.mark.parametrize("words", ["", "--all --cause x", "a:0:0 --all"])
def test_exactly_one_way_to_choose_is_needed(teams: Teams, words: str) -> None:
    for command in ("group give-up", "group try-now", "queue run"):
        assert "either --all or --cause" in teams.redis.error(f"{command} name {words} --yes")


@pytest.mark.parametrize(("readable", "visible"), [("group", "topic"), ("topic", "group")])
def test_the_worker_needs_read_on_the_group_and_the_topics(
    teams: Teams, readable: str, visible: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(teams, f"only-{readable}")
    name = shop.name
    shop.send("kim-1")
    teams.user("admin").out(f"acl add bob -o read --{readable} {name}")
    teams.user("admin").out(f"acl add bob -o describe --{visible} {name}")
    command = f"group give-up {name} --all --yes"
    with shop.run():
        wait_for_keys(shop, 1)
        assert f"Read {visible.title()}" in teams.user("bob").error(command)
        plan = call(shop, lambda cluster: plan_key_request(cluster, name, "give-up"))
        # A client need not ask first.
        monkeypatch.setattr("redbroker.cli.key_requests.plan_key_request", lambda *_, **__: asyncio.sleep(0, plan))
        assert f"Read {visible.title()}" in teams.user("bob").error(command)
        assert shop.list_keys() == [("kim", 1)]


def test_the_console_tries_and_gives_up_by_cause(teams: Teams) -> None:
    shop = Shop(teams, "pages")
    name = shop.name = "pages"  # alice has no permissions for this name
    teams.redis.out(f"topic create {name} --partitions 1")
    shop.send("kim-1", "ann-bug", "bob-bug")
    with shop.run(), running_console(teams.storage.url, secret="s", acls=True) as site:

        def confirm(query: str, question: str, outcome: str) -> None:
            path = f"/group/keys?name={name}&{query}"
            page = as_alice(site, "GET", path).text
            assert question in page
            fields = dict(re.findall(r'name="(id|until_ms)" value="(\w+)"', page))
            outcome_path = as_alice(site, "POST", path, fields).headers["location"]
            wait_until(lambda: outcome in as_alice(site, "GET", outcome_path).text, WAIT_S)

        wait_for_keys(shop, 3)
        site.run(lambda connection: allow(connection, name, ResourceType.GROUP, Operation.READ))
        site.run(lambda connection: allow(connection, name, ResourceType.TOPIC, Operation.DESCRIBE))
        wait_until(lambda: "You may not read" in as_alice(site, "GET", f"/group?name={name}").text, WAIT_S)
        for method in ("GET", "POST"):
            assert as_alice(site, method, f"/group/keys?name={name}&action=try-now").status_code == 403
        site.run(lambda connection: allow(connection, name, ResourceType.TOPIC, Operation.READ))
        wait_until(lambda: "Try now" in as_alice(site, "GET", f"/group?name={name}").text, WAIT_S)
        confirm("action=give-up&cause=KeyError", "Give up 2 waiting keys", "2 dead letters.")
        shop.failing.clear()
        confirm("action=try-now&cause=", "Try 1 waiting key now", "1 succeeded.")
    assert shop.handled == ["kim-1"]


def test_keys_that_go_on_during_the_question_are_not_missed(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(teams, "healed")
    shop.send("kim-1", "ann-bug")

    def confirm_slowly(*_: Any, **__: Any) -> bool:
        shop.failing.clear()
        wait_for_keys(shop, 1)
        return True

    monkeypatch.setattr("redbroker.cli.key_requests.confirm", confirm_slowly)
    with shop.run(retry=Retry(backoff="fixed", backoff_s=0.2)):
        wait_for_keys(shop, 2)
        assert "1 failed again" in shop.commands.out(f"group try-now {shop.name} --all")
