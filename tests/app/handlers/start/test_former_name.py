"""With `formerly=`, a service handles each record as it would without the rename, in whatever order processes run."""

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any, Literal

import pytest
import sqlalchemy as sa

from redbroker import Connection, Context, Producer, RedBroker, Retry, outbox_tables
from redbroker.admin.groups import delete_groups
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming import retry_mover
from redbroker.admin.renaming.succession import RESERVED_MS
from redbroker.app.handlers.start import reservation
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.engine.groups.offsets import Commit, Offsets
from redbroker.engine.groups.renames import Renames
from redbroker.engine.interface import require_redis
from redbroker.engine.rules import consumer_group
from tests.admin.skipped_events.test_resending import Shop
from tests.support.apps import instance_of
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


BACKOFF_S = 8
ATTEMPTS = 3


class Service:
    """Builds the processes of a service, and records their calls. A value is a number, and how often it fails."""

    def __init__(self, url: str, topics: tuple[str, ...] = ("fees",), dlq: str = "dead", **settings: Any) -> None:
        self._url = url
        self._topics = topics
        self._dlq = dlq
        self._settings = settings
        self.options: dict[str, Any] = {
            "retry": Retry(attempts=ATTEMPTS, backoff="fixed", backoff_s=BACKOFF_S, keep_order=False)
        }
        self.expected_attempts: dict[int, list[int]] = {}
        self.attempts: defaultdict[int, list[int]] = defaultdict(list)
        self.numbers_by_key: defaultdict[tuple[str, bytes], list[int]] = defaultdict(list)
        self.groups: dict[int, str] = {}

    def build(self, group: str, formerly: str | Literal[False] | None = None) -> RedBroker:
        """Return a process. Only the first topic gets the name `group`: the others stay with `old`."""
        app = RedBroker(self._url, **self._settings)

        async def book(value: list[int], ctx: Context) -> None:
            number, failure_count = value
            self.attempts[number].append(ctx.attempt)
            self.groups[number] = ctx.group
            if ctx.attempt == 1:
                self.numbers_by_key[ctx.origin.topic, ctx.key].append(number)
            if ctx.attempt <= failure_count:
                raise ValueError("not yet")

        renamed, *others = [app.topic(name, value=list[int], partitions=3) for name in self._topics]
        renamed.subscribe(group=group, formerly=formerly, dlq=self._dlq, **self.options)(book)
        for topic in others:
            topic.subscribe(group="old", dlq=self._dlq, **self.options)(book)
        return app

    async def send(self, app: RedBroker, failure_count: int = 0, topic: str = "") -> int:
        number = len(self.expected_attempts)
        self.expected_attempts[number] = list(range(1, min(failure_count + 1, ATTEMPTS) + 1))
        await app.send(topic or self._topics[0], [number, failure_count], key=b"%d" % (number % 5))
        return number

    async def run_once(self, group: str, formerly: str | None = None, failure_count: int = 0) -> None:
        """Run one process until it has handled a new record."""
        async with self.build(group, formerly) as app:
            number = await self.send(app, failure_count)
            await until(lambda: number in self.groups)

    def check(self) -> None:
        assert self.attempts == self.expected_attempts
        assert all(numbers == sorted(numbers) for numbers in self.numbers_by_key.values())


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    messages = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [message for message in messages if "appendonly" not in message]  # that is about the test's Redis


async def run_until_refused(app: RedBroker) -> str:
    """Return the failure of a process."""
    with contextlib.suppress(KafkaError):
        async with app:
            await until(lambda: app.health()["failure"])
    return app.health()["failure"]


async def load_new_names(url: str) -> dict[str, str]:
    async with Connection(url) as connection:
        await connection.engine.topics.reload()
        return {rename["old"]: rename["new"] for rename in await connection.engine.load_renames()}


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=4, total=60))
async def test_each_record_is_handled_once_in_any_order_of_starts_and_stops(valkey: Server, seed: int) -> None:
    random = Random(seed)
    topics = random.choice([("fees",), ("fees", "refunds")])
    service = Service(valkey.url, topics)
    service.options |= random.choice([{}, {"exactly_once": True}, {"parallel_by_key": 3}])
    running: list[contextlib.AsyncExitStack] = []

    async def start(app: RedBroker) -> None:
        process = contextlib.AsyncExitStack()
        await process.enter_async_context(app)
        running.append(process)

    async def send_for_ever() -> None:
        while True:
            await service.send(sender, random.choice([0, 0, 0, 1, ATTEMPTS]), random.choice(topics))
            await asyncio.sleep(random.uniform(0, 0.6))

    await start(service.build("old"))
    sender = service.build("old")
    async with sender.sending():
        sending = asyncio.create_task(send_for_ever())
        await asyncio.sleep(3)
        for _ in range(14):
            step = random.choice(["start old", "start new", "start two", "stop", "stop", "stop"])
            if step == "start old":
                await start(service.build("old"))
            elif step == "start new":
                await start(service.build("new", "old"))
            elif step == "start two":
                await asyncio.gather(start(service.build("new", "old")), start(service.build("new", "old")))
            elif running:
                await running.pop(random.randrange(len(running))).aclose()
            await asyncio.sleep(random.choice([0, 0.3, 2, 7]))
        last_name, other_name = ("old", "new") if seed % 2 else ("new", "old")
        await start(service.build("old") if last_name == "old" else service.build("new", "old"))
        while len(running) > 1:
            await running.pop(0).aclose()
        await asyncio.sleep(5)
        last_number = await service.send(sender)
        sending.cancel()
        await asyncio.sleep((ATTEMPTS + 1) * BACKOFF_S)
        if other_name in service.groups.values():
            assert await load_new_names(valkey.url) == {other_name: last_name}
        await running.pop().aclose()
    service.check()
    assert service.groups[last_number] == last_name


async def test_a_rolling_deploy_is_ready_while_it_waits(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    service = Service(valkey.url)
    new = service.build("new", "old")
    async with contextlib.AsyncExitStack() as new_process:
        async with service.build("old") as old:
            await service.send(old)
            await until(lambda: service.groups)
            await new_process.enter_async_context(new)
            await until(lambda: "still reads" in new.health()["subscriptions"][0]["waits_for"])
            assert (new.health()["healthy"], new.health()["subscriptions"][0]["state"]) == (True, "waiting")
            assert "remove formerly" in new.health()["subscriptions"][0]["waits_for"]
        await service.send(new)
        await until(lambda: len(service.groups) == 2)
    assert service.groups == {0: "old", 1: "new"}
    assert caplog.text.count("waits: its former name 'old' still reads") == 1
    assert not list_warnings(caplog)
    service.check()


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=3, total=40))
async def test_a_process_that_ends_halfway_loses_and_repeats_nothing(
    valkey: Server, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    service = Service(valkey.url)
    async with service.build("old") as app:
        for _ in range(8):
            await service.send(app, random.randint(0, 2))
        await asyncio.sleep(2)

    def end_at_times(function: Any) -> Any:
        async def call(*arguments: Any, **keywords: Any) -> Any:
            result = await function(*arguments, **keywords)
            if "waits_for" in app.health()["subscriptions"][0] and random.random() < 0.3:
                raise RuntimeError("killed")
            return result

        return call

    async def stay_reserved(_: object) -> None:
        """A killed process leaves its placeholder behind."""

    with monkeypatch.context() as patch:
        patch.setattr(retry_mover, "CHUNK_SIZE", 2)
        patch.setattr(reservation, "release_group", lambda engine, succession: stay_reserved(succession))
        for owner, name in ((Offsets, "move"), (Offsets, "commit"), (Renames, "store_link"), (Producer, "send")):
            patch.setattr(owner, name, end_at_times(getattr(owner, name)))
        for _ in range(3):
            app = service.build("new", "old")
            with contextlib.suppress(RuntimeError):
                async with app:
                    await asyncio.sleep(0.5)
    async with service.build("new", "old"):
        await asyncio.sleep((ATTEMPTS + 2) * BACKOFF_S)
    service.check()


@pytest.mark.virtual_time
@pytest.mark.parametrize("names", ["a b c", "a b a", "a b a b", "a b c b"])
async def test_further_renames_and_rollbacks_keep_the_retries(valkey: Server, names: str) -> None:
    service = Service(valkey.url)
    formerly = None
    for name in names.split():
        await service.run_once(name, formerly, failure_count=1)
        formerly, last_process = name, service.build(name, formerly)
    async with last_process:
        await asyncio.sleep(2 * BACKOFF_S)
    service.check()
    assert await load_new_names(valkey.url) == {name: formerly for name in names.split() if name != formerly}


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_rolling", [False, True])
@pytest.mark.parametrize("topics", [("fees",), ("fees", "refunds")])
async def test_the_old_code_gets_the_retries_after_a_rollback(
    valkey: Server, caplog: pytest.LogCaptureFixture, is_rolling: bool, topics: tuple[str, ...]
) -> None:
    service = Service(valkey.url, topics)
    await service.run_once("old")
    async with contextlib.AsyncExitStack() as old_processes:
        async with service.build("new", "old") as new:
            if is_rolling:
                await until(lambda: new.health()["subscriptions"][0]["partitions"])
                await old_processes.enter_async_context(service.build("old"))
                await asyncio.sleep(200)
                [warning] = list_warnings(caplog)
                assert "waiting for partitions" in warning
                caplog.clear()
            number = await service.send(new, failure_count=2)
            await until(lambda: service.attempts[number] == [1, 2], timeout_s=60)
            assert service.groups[number] == "new", "while the new name runs, it keeps its retries"
        await old_processes.enter_async_context(service.build("old"))
        await asyncio.sleep(3 * BACKOFF_S)
    service.check()
    assert not list_warnings(caplog)
    assert await load_new_names(valkey.url) == {"new": "old"}
    await service.run_once("new", "old")
    service.check()


@pytest.mark.virtual_time
async def test_the_next_start_completes_a_rollback(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(valkey.url)
    await service.run_once("old")
    await service.run_once("new", "old", failure_count=1)
    with monkeypatch.context() as patch:
        patch.setattr(retry_mover.RetryMover, "run", lambda _: asyncio.Event().wait())
        await service.run_once("old")
    async with service.build("old"):
        await asyncio.sleep(3 * BACKOFF_S)
    service.check()


@pytest.mark.virtual_time
@pytest.mark.parametrize("user", ["another service", "a process beside the new name"])
async def test_another_use_of_the_old_name_takes_no_retries(
    valkey: Server, caplog: pytest.LogCaptureFixture, user: str
) -> None:
    service = Service(valkey.url, service_name="mails")
    service.options["retry"] = Retry(backoff="fixed", backoff_s=200, keep_order=False)
    other = Service(valkey.url, service_name="books" if user == "another service" else "mails")
    await service.run_once("old")
    await service.run_once("new", "old", failure_count=1)
    async with contextlib.nullcontext() if user == "another service" else service.build("new"):
        await asyncio.sleep(2)
        async with other.build("old"):
            await asyncio.sleep(150)
    async with service.build("new"):
        await asyncio.sleep(60)
    service.check()
    assert not other.attempts
    assert "group rename new old --retries-only" in caplog.text


@pytest.mark.virtual_time
async def test_a_name_that_is_not_the_last_one_is_refused(valkey: Server) -> None:
    service = Service(valkey.url)
    await service.run_once("a")
    await service.run_once("b", "a")
    with contextlib.suppress(KafkaError):
        async with service.build("c", "a") as app:
            await until(lambda: app.health()["failure"])
            assert "formerly = 'a' is wrong" in app.health()["failure"]
    await service.run_once("c", "b")
    await service.run_once("c", "a")
    service.check()


@pytest.mark.virtual_time
async def test_the_option_can_stay(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url)
    await service.run_once("old")
    await service.run_once("new", "old")
    async with Connection(valkey.url) as connection:
        engine = require_redis(connection.engine)
        await engine.topics.reload()
        await engine.offsets.commit("new", [Commit("fees", partition, 0) for partition in range(3)])
        async with service.build("new", "old"):
            await until(lambda: service.attempts == {0: [1, 1], 1: [1, 1]})  # the reset is not undone
            monkeypatch.setattr("redbroker.admin.renaming.succession.RESERVED_MS", RESERVED_MS // 1_000_000)
            await asyncio.sleep(2 * reservation.RENEW_S)
            await delete_groups(OverRedis(engine, ADMIN_EXTENSIONS), ["old"])
        await service.run_once("new", "old")
    assert await load_new_names(valkey.url) == {"old": "new"}
    assert service.attempts == {0: [1, 1], 1: [1, 1], 2: [1]}
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
async def test_a_name_without_offsets_is_held_back_too(valkey: Server) -> None:
    service = Service(valkey.url)
    async with service.build("old"):
        await asyncio.sleep(1)
    async with service.build("new", "old") as new:
        await asyncio.sleep(1)
        async with service.build("old"):
            await service.send(new)
            await asyncio.sleep(10)
    service.check()


@pytest.mark.virtual_time
async def test_the_option_repairs_a_rename_without_it(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "redbroker")
    service = Service(valkey.url)
    await service.run_once("old", failure_count=1)
    async with service.build("new", formerly=False):
        await until(lambda: service.attempts[0] == [1, 1])
    assert "add formerly='old' beside its new name" in caplog.text
    caplog.clear()
    async with service.build("new", "old"):
        await asyncio.sleep(2 * BACKOFF_S)
    assert service.attempts == {0: [1, 1, 2, 2]}
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
async def test_a_process_that_has_lost_its_reservation_stops(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservation, "RENEW_S", 100)  # as if the process were frozen
    service = Service(valkey.url)
    await service.run_once("old")
    async with service.build("new", "old") as new:
        await asyncio.sleep(1)
        async with service.build("old"):
            await until(lambda: new.health()["failure"], timeout_s=120)
            assert "was away for too long" in new.health()["failure"]
            await asyncio.sleep(5)
            assert new.health()["subscriptions"][0]["state"] == "waiting"
        await service.send(new)
        await asyncio.sleep(10)
    service.check()


async def test_a_former_name_that_never_existed_has_no_effect(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    handled = []
    app.topic("fees", value=int).subscribe(group="new", formerly="old")(lambda value: handled.append(value))
    async with app.test() as test:
        await test.send("fees", 1)
        assert [group.name for group in await instance_of(app).connection.engine.groups.list()] == ["new"]
    assert handled == [1]
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
@pytest.mark.parametrize("start", ["earliest", "latest"])
async def test_a_typo_is_refused_with_the_right_name(valkey: Server, start: str) -> None:
    service = Service(valkey.url)
    await service.run_once("old")
    service.options["auto_offset_reset"] = start
    assert "write formerly='old'" in await run_until_refused(service.build("new", "odl"))
    await service.run_once("new", "old")
    service.check()


@pytest.mark.virtual_time
@pytest.mark.parametrize("state", ["running", "running without stored handlers", "stopped"])
async def test_the_group_of_another_service_is_refused(
    valkey: Server, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if state == "running without stored handlers":
        monkeypatch.setattr(consumer_group, "remember_handler", lambda group, _: group)
    mails = Service(valkey.url, service_name="mails")
    books = Service(valkey.url, service_name="books")
    await mails.run_once("mailer")
    async with contextlib.nullcontext() if state == "stopped" else mails.build("mailer"):
        await asyncio.sleep(1)
        assert "a group of the service mails" in await run_until_refused(books.build("ledger", "mailer"))
    await mails.run_once("mailer")
    mails.check()
    assert not books.attempts
    assert await load_new_names(valkey.url) == {}


@pytest.mark.virtual_time
async def test_a_group_that_another_service_has_in_another_topic_is_left_alone(valkey: Server) -> None:
    await Service(valkey.url, ("letters",), service_name="mails").run_once("mailer")
    async with Service(valkey.url, service_name="books").build("ledger", "mailer") as app:
        await until(lambda: app.health()["subscriptions"][0]["partitions"])
        mailer = await require_redis(app.connection.engine).groups.get("mailer")
        assert not mailer.members


@pytest.mark.virtual_time
async def test_the_advice_for_a_service_that_is_renamed_too(valkey: Server) -> None:
    service = Service(valkey.url, service_name="accounting")
    await service.run_once("old")
    service._settings["service_name"] = "ledger"
    assert "service_name='accounting'" in await run_until_refused(service.build("new", "old"))
    for service_name in ("accounting", "ledger"):
        service._settings["service_name"] = service_name
        await service.run_once("new", "old")
    service.check()


def test_one_app_cannot_have_both_names() -> None:
    fees = RedBroker().topic("fees")
    fees.subscribe(group="old")(print)
    with pytest.raises(ValueError, match="would both continue the work of 'old'"):
        fees.subscribe(group="new", formerly="old")(print)


@pytest.mark.parametrize("has_option", [True, False])
async def test_an_inbox_knows_the_events_of_both_names(valkey: Server, tmp_path: Path, has_option: bool) -> None:
    metadata = sa.MetaData()
    outbox_tables(metadata)
    database = sa.create_engine(f"sqlite:///{tmp_path}/books.db")
    metadata.create_all(database)
    booked = []

    async def run_from_the_start(group: str, formerly: str | None, number: int) -> None:
        app = RedBroker(valkey.url)
        inbox = app.inbox(database)
        fees = app.topic("fees", value=int, partitions=1)

        @fees.subscribe(group=group, formerly=formerly, inbox=inbox if has_option else None)
        def book(value: int, ctx: Context) -> None:
            with contextlib.nullcontext() if has_option else database.begin() as db:
                if has_option or inbox.is_new(db, ctx):
                    booked.append(value)

        async with app:
            await fees.send(number)
            await until(lambda: number in booked)
        async with Connection(valkey.url) as connection:
            await connection.engine.topics.reload()
            for name in ("old", "new") if formerly else ("old",):
                await connection.engine.offsets.commit(name, [Commit("fees", 0, 0)])

    await run_from_the_start("old", None, 1)
    await run_from_the_start("new", "old", 2)
    await run_from_the_start("old", None, 3)
    database.dispose()
    assert booked == [1, 2, 3]


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


def build_service_of_alice(teams: Teams, topic: str) -> Service:
    return Service(
        f"kafka://{teams.servers.addresses['sasl_ssl']}",
        topics=(topic,),
        dlq=f"{topic}.dead",
        kafka_username="alice",
        kafka_password_file=teams.file("alice", "alice-secret\n"),
        kafka_tls_ca_file=teams.servers.authority.ca,
    )


async def run_until(app: RedBroker, condition: Callable[[], object]) -> None:
    async with app:
        await until(condition)


def test_retries_and_dead_letters_follow_through_workers(teams: Teams) -> None:
    alice = teams.user("alice")
    service = build_service_of_alice(teams, "a.fees")
    service.options["retry"] = Retry(attempts=1)
    asyncio.run(service.run_once("a.old", failure_count=1))
    service.options["retry"] = Retry(attempts=2, backoff="fixed", backoff_s=4, keep_order=False)
    asyncio.run(service.run_once("a.old", failure_count=1))
    asyncio.run(run_until(service.build("a.new", "a.old"), lambda: service.attempts[1] == [1, 2]))
    assert (service.attempts[0], service.groups[1]) == ([1], "a.new")
    [dead_letter] = alice.json("dlq list a.fees.dead")
    assert dead_letter["group"] == alice.json("dlq show a.fees.dead")["group"] == "a.new"
    alice.out("dlq retry a.fees.dead --all --yes")
    asyncio.run(run_until(service.build("a.new"), lambda: service.groups[0] == "a.new"))


def test_a_rollback_gets_retries_and_dead_letters_through_workers(teams: Teams) -> None:
    service = build_service_of_alice(teams, "a.tolls")
    asyncio.run(service.run_once("a.first"))
    service.options["retry"] = Retry(attempts=1)
    asyncio.run(service.run_once("a.second", "a.first", failure_count=1))
    service.options["retry"] = Retry(attempts=2, backoff="fixed", backoff_s=4, keep_order=False)
    asyncio.run(service.run_once("a.second", "a.first", failure_count=1))
    asyncio.run(run_until(service.build("a.first"), lambda: service.groups[2] == "a.first"))
    teams.user("alice").out("dlq retry a.tolls.dead --all --yes")
    asyncio.run(run_until(service.build("a.first"), lambda: service.groups[1] == "a.first"))


def test_a_missing_permission_is_named_only_while_it_is_needed(teams: Teams) -> None:
    service = build_service_of_alice(teams, "a.rents")

    def read_failure() -> str:
        app = service.build("a.rents", "rents")
        with contextlib.suppress(KafkaError):
            asyncio.run(run_until(app, lambda: app.health()["failure"]))
        return app.health()["failure"]

    failure_without_group = read_failure()
    asyncio.run(Service(teams.storage.url, topics=("a.rents",), dlq="a.rents.dead").run_once("rents"))
    assert read_failure() == failure_without_group, "it does not reveal what another team's group has read"
    service.expected_attempts[0] = []  # skips the number, so that a repeated record would show
    *_, advice = failure_without_group.partition("redbroker ")
    teams.user("admin").out(advice)
    asyncio.run(service.run_once("a.rents", "rents"))
    teams.user("admin").out(advice.replace("add", "remove"), "--yes")
    asyncio.run(service.run_once("a.rents", "rents"))
    assert service.attempts == {1: [1], 2: [1]}


def test_skipped_events_go_to_the_new_name(teams: Teams) -> None:
    shop = Shop(teams, "events", group="old")
    shop.send("added", "fee", "added")
    shop.deploy(["added"])
    shop.group = "new"
    with shop.run(["added", "fee"], formerly="old"):
        assert "fee" not in teams.redis.out("group describe old")
        teams.redis.out("group resend-skipped new --yes")
    assert shop.calls == [0, 2, 1]
