"""A repair that would make a group handle a record twice is refused, unless the user insists."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from redbroker import Connection, RedBroker
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.repeats import ORDER_WARNING, check_resend
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.interface import require_redis
from tests.support.servers import Server
from tests.support.teams import Teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


RESEND = "dlq retry billing.dlq 0:0 --yes"
RERUN = "group rerun billing orders:0:0 --yes"


class Shop:
    """Two groups have failed on one order, each with its own dead-letter topic. `successes` counts by group."""

    def __init__(self, teams: Teams, *produce_options: str) -> None:
        self.teams = teams
        self.successes = Counter[str]()
        teams.redis.out("topic create orders -p 1")
        teams.redis.out("produce orders --file", teams.file("record", "tea\n"), *produce_options)
        self._is_broken = True
        self.serve()
        self._is_broken = False

    def serve(self) -> dict[str, int]:
        """Run the services until they have finished all their topics, and return `successes`."""
        asyncio.run(self._serve())
        return dict(self.successes)

    async def _serve(self) -> None:
        app = RedBroker(self.teams.storage.url)
        app.topic("orders")
        for group in ("billing", "mail"):
            self._subscribe(app, group)

        async def is_idle() -> bool:
            engine = require_redis(app.connection.engine)
            await engine.topics.reload()
            rows = await OverRedis(engine, ADMIN_EXTENSIONS).load_report(catalog.ALL_GROUPS_LAG)
            names = {name for name in engine.topics.all() if name.startswith("orders")}
            has_started = len({row["group"] for row in rows}) == 2 and names <= {row["topic"] for row in rows}
            return has_started and all(row["lag"] == 0 for row in rows)

        async with app:
            await until(is_idle)

    def _subscribe(self, app: RedBroker, group: str) -> None:
        app.topic(f"{group}.dlq", partitions=1)

        @app.topics["orders"].subscribe(group=group, dlq=f"{group}.dlq")
        async def handle(value: bytes) -> None:
            if self._is_broken:
                raise ValueError("broken")
            self.successes[group] += 1


@pytest.fixture
def shop(valkey: Server, tmp_path: Path) -> Shop:
    return Shop(Teams(tmp_path, valkey, servers=None))


def test_no_command_repeats_a_repair_without_force(shop: Shop) -> None:
    commands = shop.teams.redis
    assert "open dead letter billing.dlq:0:0" in commands.error(f"{RERUN} --force")
    assert "1 to the group billing" in commands.out(f"{RESEND} --value", shop.teams.file("value", "milk"))
    assert "resent before" in commands.error(RESEND)
    assert "has not finished orders:0:0" in commands.error(RERUN)
    assert shop.serve() == {"billing": 1}
    assert "resent before" in commands.error(RESEND)
    assert "an inbox takes the original for a new event" in commands.error(RERUN)
    assert shop.serve() == {"billing": 1}

    commands.out(f"{RESEND} --force")
    commands.out(f"{RERUN} --force")
    assert shop.serve() == {"billing": 3}


def test_a_finished_repair_is_not_announced_as_work(shop: Shop) -> None:
    commands = shop.teams.redis
    commands.out(RESEND)
    assert shop.serve() == {"billing": 1}
    refusal = commands.error(RESEND)
    assert "add --force" in refusal
    assert "dlq dismiss" not in refusal  # it would do nothing

    preview = commands("dlq resend orders.billing.retry-0 --all --dry-run")
    assert "resend 0 records" in preview.out + preview.err
    assert "repeats" not in commands("group delete billing --yes").err
    assert shop.serve() == {"billing": 2}  # the original, because the group is new; not the repair


def test_a_record_that_the_group_has_not_reached_does_not_run_again(shop: Shop) -> None:
    commands = shop.teams.redis
    commands.out("produce orders --file", shop.teams.file("record", "milk\n"))
    assert "has not finished orders:0:1" in commands.error("group rerun billing orders 0:1 --yes")
    assert shop.serve() == {"billing": 1, "mail": 1}
    result = commands("group rerun billing orders 0:1 --yes")
    assert "the state of orders:0:1 is: done" in result.err
    assert shop.serve() == {"billing": 2, "mail": 1}


def test_a_resend_to_all_groups_warns_and_its_other_dead_letters_are_not_sent_back(shop: Shop) -> None:
    commands = shop.teams.redis
    assert "mail.dlq has open dead letters" in commands("dlq resend billing.dlq 0:0 --yes").err
    resend_other = "dlq retry mail.dlq --all --yes"
    assert "was sent to the group mail again" in commands.error(resend_other)
    assert shop.serve() == {"billing": 1, "mail": 1}
    assert "mail has handled orders:0:0" in commands.error(resend_other)
    assert "redbroker dlq dismiss" in commands.error(resend_other)
    assert commands.json("dlq dismiss mail.dlq 0:0 --yes")["dismissed"] == 1
    assert "dlq dismiss" not in commands.error("dlq retry mail.dlq 0:0 --yes")

    for option in ("--dry-run", "--yes"):
        result = commands(f"dlq resend billing.dlq 0:0 {option}")
        assert (result.code, "resent before" in result.err) == (0, True)
    assert shop.serve() == {"billing": 2, "mail": 2}


def test_a_missing_dead_letter_is_reported_before_the_question(shop: Shop) -> None:
    assert "has no dead letter 0:9" in shop.teams.redis.error("dlq resend billing.dlq 0:9")


def test_records_without_failure_headers_can_be_dismissed(shop: Shop) -> None:
    commands = shop.teams.redis
    commands.out("produce billing.dlq --file", shop.teams.file("records", "one\ntwo\n"))
    assert commands.json("dlq dismiss billing.dlq 0:1 --yes")["waiting"] == 2
    assert commands.json("dlq dismiss billing.dlq --all --yes")["waiting"] == 0


def test_a_dead_letter_is_not_sent_to_a_stopped_group_that_will_read_its_record_again(shop: Shop) -> None:
    commands = shop.teams.redis
    commands.out("group seek billing --topic orders --to start --yes")
    assert "has not finished orders:0:0" in commands.error(RESEND)
    assert commands.out("trace tea --values").count("The record also waits") == 1
    commands.out("dlq retry mail.dlq 0:0 --yes")
    assert shop.serve() == {"billing": 1, "mail": 1}


@pytest.mark.virtual_time
@pytest.mark.parametrize("failure_count", [1, 2])
async def test_a_resend_is_refused_if_a_group_that_was_behind_has_handled_a_resent_copy(
    valkey: Server, failure_count: int
) -> None:
    async def serve(app: RedBroker, group: str, failures: list[Exception]) -> None:
        @app.topic("orders", value=str, partitions=1).subscribe(group=group, formerly=False, dlq=f"{group}.dlq")
        async def handle(order: str) -> None:
            if failures:
                raise failures.pop()

        async with app:
            if group == "early":
                await app.send("orders", "tea")
            await asyncio.sleep(10)

    await serve(RedBroker(valkey.url), "early", [ValueError()])
    async with Connection(valkey.url) as connection:
        cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
        await resend(RedisSender(connection, ADMIN_EXTENSIONS, cluster.get_topics()["early.dlq"]), Selection())
        await serve(RedBroker(valkey.url), "late", [ValueError()] * failure_count)
        await cluster.reload_topics()
        selection = Selection(frozenset([(0, 0)]), only_failed_group=True)
        findings = await check_resend(cluster, cluster.get_topics()["late.dlq"], selection, may_read=lambda _: True)
    assert findings.notes == []
    assert bool(findings.repeats) == (failure_count == 1)


@pytest.mark.parametrize("key_options", [["--key-separator", "e"], []], ids=["with a key", "without one"])
def test_a_repair_warns_of_the_order_of_a_key(tmp_path: Path, valkey: Server, key_options: list[str]) -> None:
    commands = Shop(Teams(tmp_path, valkey, servers=None), *key_options).teams.redis
    for line in ("dlq retry billing.dlq --all", "dlq resend billing.dlq 0:0", "group rerun billing orders:0:0"):
        assert commands(f"{line} --dry-run").err.count(ORDER_WARNING) == bool(key_options)
