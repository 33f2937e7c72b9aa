"""`redbroker dlq retry` reaches only the group that failed, and the commands that propose it work as printed."""

import asyncio
import re
import shlex
from collections import defaultdict
from pathlib import Path

import pytest

from redbroker import RedBroker, Retry
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.interface import require_redis
from tests.admin.dead_letters.test_reruns import Service, bury, create_with_record, running, succeed
from tests.support.command import as_json, command
from tests.support.servers import Server, wait_until
from tests.support.streams import until_settled
from tests.support.teams import running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def storage(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """The server that the commands use."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    return valkey


class Shop:
    """Two groups read the topic `orders`. `handled` has the values on which each one has succeeded."""

    def __init__(self, storage: Server, folder: Path, value: str) -> None:
        self._url = storage.unix_url
        self.handled = defaultdict[str, list[object]](list)
        (folder / "lines").write_text(f"ann:{value}\n")
        command("topic", "create", "orders", "-p", "1")
        command("topic", "create", "orders.dlq", "-p", "1")
        command("produce", "orders", "-k", ":", "--file", str(folder / "lines"))

    def serve(self, *, is_broken: bool = False) -> dict[str, list[object]]:
        """Run both groups until they have finished all their topics, and return `handled`."""
        asyncio.run(self._serve(is_broken=is_broken))
        return dict(self.handled)

    async def _serve(self, *, is_broken: bool) -> None:
        billing = RedBroker(self._url)
        archive = RedBroker(self._url)

        @billing.topic("orders", value=int).subscribe(group="billing", retry=Retry(attempts=1), dlq="orders.dlq")
        async def bill(cents: int) -> None:
            if is_broken:
                raise ValueError("no tax rate")
            self.handled["billing"].append(cents)

        @archive.topic("orders", value=bytes).subscribe(group="archive")
        async def store(order: bytes) -> None:
            self.handled["archive"].append(order)

        async def is_idle() -> bool:
            engine = require_redis(billing.connection.engine)
            await engine.topics.reload()
            rows = await OverRedis(engine, ADMIN_EXTENSIONS).load_report(catalog.ALL_GROUPS_LAG)
            names = set(engine.topics.all()) & {"orders", "orders.billing.retry-0"}
            has_started = len({row["group"] for row in rows}) == 2 and names <= {row["topic"] for row in rows}
            return has_started and all(row["lag"] == 0 for row in rows)

        async with billing, archive:
            await until(is_idle)


def find_proposals(key: str) -> list[str]:
    return re.findall(r"(?:repair|or): +(redbroker .+)", command("trace", key).out)


def paste(line: str) -> None:
    result = command(*shlex.split(line)[1:], "--yes")
    assert result.code == 0, result.err


def count_open(topic: str) -> int:
    return next(int(row["waiting"]) for row in as_json("dlq", "list") if row["topic"] == topic)


def test_the_proposed_retry_reaches_only_the_failed_group_and_only_once(storage: Server, tmp_path: Path) -> None:
    shop = Shop(storage, tmp_path, "12")
    assert shop.serve(is_broken=True) == {"archive": [b"12"]}
    assert find_proposals("ann") == ["redbroker dlq retry orders.dlq 0:0"]
    assert as_json("dlq", "retry", "orders.dlq", "--all", "--dry-run")["records"] == 1

    paste(find_proposals("ann")[0])
    assert shop.serve() == {"archive": [b"12"], "billing": [12]}
    assert count_open("orders.dlq") == 0

    assert "resent before" in command("dlq", "retry", "orders.dlq", "0:0", "--yes").err
    assert as_json("dlq", "retry", "orders.dlq", "--all", "--yes")["sent"] == {}
    assert shop.serve() == {"archive": [b"12"], "billing": [12]}


@pytest.mark.parametrize("choice", ["correct", "dismiss"])
def test_an_undecodable_record_is_corrected_or_dismissed(
    storage: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, choice: str
) -> None:
    shop = Shop(storage, tmp_path, "12,")
    assert shop.serve() == {"archive": [b"12,"]}
    correct, dismiss = find_proposals("ann")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "corrected-value").write_text("12\n")
    paste(correct if choice == "correct" else dismiss)
    assert shop.serve() == {"archive": [b"12,"]} | ({"billing": [12]} if choice == "correct" else {})
    assert count_open("orders.dlq") == 0


def test_a_job_returns_to_its_queue_once(storage: Server) -> None:
    app = RedBroker(storage.unix_url)
    mails = app.queue("mails", value=str, retry=Retry(attempts=1))
    calls: list[str] = []

    @mails.worker()
    async def mail(text: str) -> None:
        calls.append(text)
        if len(calls) == 1:
            raise ConnectionError

    with running(app) as portal:
        portal.call(mails.send, "hello")
        wait_until(lambda: command("dlq", "show", "mails.dlq").out.count("ConnectionError"))
        assert as_json("dlq", "retry", "mails.dlq", "--all", "--yes")["sent"] == {"mails": 1}
        assert as_json("dlq", "retry", "mails.dlq", "--all", "--yes")["sent"] == {}
        wait_until(lambda: len(calls) >= 2)
    assert calls == ["hello", "hello"]


def test_a_login_corrects_a_record_of_another_team_for_only_its_own_group(tmp_path: Path) -> None:
    with running_teams(tmp_path) as teams:
        create_with_record(teams, "b.orders")
        bury(teams, "a.dead", "b.orders", "a.billing")
        billing = Service(teams, "b.orders", "a.billing", has_login=True)
        succeed(teams.redis, "acl add alice -o read --topic b.orders")
        with running(billing.app):
            billing.wait_for_calls(1)
            assert "permission" in teams.user("bob").error("dlq retry a.dead --all --yes")
            succeed(teams.user("alice"), "dlq retry a.dead 0:0 --yes --value", teams.file("correction", "milk\n"))
            billing.wait_for_calls(2)
        assert billing.calls == [(value, "b.orders:0", 1) for value in (b"tea", b"milk")]
        assert succeed(teams.redis, "consume b.orders") == "tea\n"


def sum_digits(storage: Server, numbers: list[int], *, failing: int | None = None) -> int:
    """Run a stream application that fails on a number, or on a digit behind an internal topic. Return its total."""

    def check(number: int) -> int:
        if number == failing:
            raise ValueError("wrong number")
        return number

    async def run() -> int:
        app = RedBroker(storage.unix_url, application_id="sums")
        digits = app.stream("numbers", value=int, partitions=1, dlq="dead").map(check).flat_map(split_digits)
        digits.group_by(lambda digit: "all").reduce(lambda total, digit: total + check(digit), store="total")
        async with app:
            for number in numbers:
                await app.send("numbers", number, key="ann")
            await until_settled(app)
            return sum([total async for _, total in app.query("total").items()])

    return asyncio.run(run())


def split_digits(number: int) -> list[int]:
    return [int(digit) for digit in str(number)]


def test_a_failed_part_returns_to_only_its_stream_application(storage: Server) -> None:
    assert sum_digits(storage, [124], failing=2) == 5
    assert find_proposals("ann") == ["redbroker dlq retry dead 0:0"]
    assert as_json("dlq", "retry", "dead", "--all", "--dry-run")["records"] == 1
    paste(find_proposals("ann")[0])
    assert sum_digits(storage, []) == 7
    assert command("consume", "numbers").lines == ["124"]


def test_a_record_that_other_groups_would_get_is_refused_with_the_command_that_sends_it(storage: Server) -> None:
    assert sum_digits(storage, [11, 124], failing=124) == 2
    preview = command("dlq", "retry", "dead", "0:0", "--dry-run")
    result = command("dlq", "retry", "dead", "0:0", "--yes")
    assert result.code == 1
    assert command("consume", "numbers").lines == ["11", "124"]
    assert count_open("dead") == 1
    [proposal] = re.findall(r"have handled a record already, run `(.+)`", result.err)
    assert proposal in preview.err
    assert find_proposals("ann") == [proposal]
    paste(proposal)
    assert sum_digits(storage, []) == 9
