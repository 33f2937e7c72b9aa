"""Odd options of jobs and schedules have the same outcome with `redis://`, through a worker, and in the outbox."""

import contextlib
import random
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy as sa

from redbroker import DeliveryError, RedBroker, SerializationError
from redbroker.base.errors import KafkaError
from redbroker.client.config import warn_once
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.schedules import Schedule
from redbroker.wire.records import Record, build_batch
from tests.support.outbox_service import METADATA
from tests.support.remote_engines import redirect
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


RUNS = "runs"
WAITS = "waits"
EVERY_SECOND = "* * * * * *"


class Choice(NamedTuple):
    """A value of an option, and what is promised for it: `RUNS`, `WAITS`, or the class of the error."""

    value: Any
    outcome: Any = RUNS


def refused(error_class: type[Exception], *values: Any) -> list[Choice]:
    return [Choice(value, error_class) for value in values]


def accepted(*values: Any, outcome: str = RUNS) -> list[Choice]:
    return [Choice(value, outcome) for value in values]


# In `unique`, "{}" stands for the three digits of the case.
RECORD_OPTIONS = {
    "key": [*accepted(None, "", "ü\n", b"\xff", "k" * 5_000), *refused(SerializationError, 7)],
    "headers": [
        *accepted(None, {"ü\n": None}, [("", b"\xff")], [("a", "b")] * 900, {"job-id": "mine"}),
        *refused(SerializationError, {"a": 1}, {1: "a"}, ["abc"], "abc"),
        *refused(ValueError, {"job-id": "0123456789abcdef", "job-result": ""}),
    ],
    "priority": [*accepted("high", "low"), *refused(ValueError, "urgent", None)],
}
JOB_OPTIONS = RECORD_OPTIONS | {
    "unique": [
        *accepted("{}\n", " \0{}", "{}" + "x" * 997, "{}" + "ü" * 498),
        *refused(DeliveryError, "{}" + "x" * 998, "{}" + "ü" * 499),
        *refused(SerializationError, "{}\ud800"),
        *refused(ValueError, "", 7, b"x"),
    ],
    "result": [*accepted(True, 1, "1s", "36500d", None), *refused(ValueError, "1ms", "36501d", "yes", -1)],
    "delay": [
        *accepted(0, 0.0001, "1s", timedelta(seconds=1)),
        *accepted("36500d", outcome=WAITS),
        *refused(ValueError, -1, "5", "36501d", float("nan"), True),
    ],
    "at": [
        *accepted(datetime(1, 1, 2, tzinfo=UTC), datetime(2001, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))),
        *accepted(datetime(9999, 12, 31, tzinfo=UTC), outcome=WAITS),
        *refused(ValueError, datetime(2001, 1, 1), date(2001, 1, 1), "tomorrow"),
    ],
}
CRON_LINES = [f"{EVERY_SECOND}\n", f"\r\n {EVERY_SECOND}\r\n", "* * *\n* * *", "*\t* *  * *\xa0*", f" {EVERY_SECOND} "]
SCHEDULE_OPTIONS = RECORD_OPTIONS | {
    "every": [
        *accepted(*CRON_LINES, "1s", "1s\n", 1, timedelta(seconds=1)),
        *refused(ValueError, "1ms", "", "\n", "* * *", "0 0 31 2 *", f"{EVERY_SECOND}\0"),
    ],
    "unique": [
        *accepted("{}\n", "{}" + "ü" * 498),
        *refused(ValueError, None, "", 7, "{}" + "ü" * 499),
        *refused(KafkaError, "{}\ud800"),
    ],
    "tz": accepted("UTC\n", "Moon base", "", None, "x" * 2_000),  # an interval ignores it
}


def draw_case(rng: random.Random, choices_by_option: dict[str, list[Choice]], option: str, choice: Choice) -> Any:
    """Return options with this choice and some accepted other ones, and their promised outcome."""
    options = {option: choice.value}
    for other, choices in choices_by_option.items():
        is_excluded = {option, other} == {"every", "tz"} or other in ("at", "tz")
        is_excluded |= (option, other) == ("at", "delay")
        if other != option and not is_excluded and rng.random() < 0.4:
            options[other] = rng.choice([choice for choice in choices if choice.outcome == RUNS]).value
    if option == "tz":
        options["every"] = "1s"
    return options, choice.outcome


def draw_cases(seed: int, choices_by_option: dict[str, list[Choice]], **defaults: Any) -> list[Any]:
    """Return one case for each choice of each option."""
    rng = random.Random(seed)
    cases = []
    for option, choices in choices_by_option.items():
        for choice in choices:
            drawn_options, outcome = draw_case(rng, choices_by_option, option, choice)
            options = defaults | drawn_options
            if isinstance(options.get("unique"), str):
                options["unique"] = options["unique"].format(f"{len(cases):03}")
            cases.append((options, outcome))
    return cases


class Service:
    """An app with one queue, whose jobs are numbers. With a database, it sends them through its outbox."""

    def __init__(self, url: str, database: sa.Engine | None) -> None:
        self.app = RedBroker(url)
        self.database = database
        self.outbox: Any = None if database is None else self.app.outbox(database)
        self.queue = self.app.queue("numbers", value=int, priorities=True)
        self.ran = set[int]()

        @self.queue.worker
        async def run(number: int) -> None:
            self.ran.add(number)

    async def send(self, number: int, options: dict[str, Any]) -> None:
        if self.database is None:
            await self.queue.send(number, **options)
            return
        with self.database.begin() as db:
            self.outbox.add(db, self.queue, number, **options)

    async def check(self, cases: list[Any]) -> None:
        """Send a job for each case, and compare what becomes of it with the promise."""
        errors = {}
        for number, (options, _) in enumerate(cases):
            try:
                await self.send(number, options)
            except Exception as error:
                errors[number] = ValueError if isinstance(error, ValueError) else type(error)
                if isinstance(error, SerializationError):
                    errors[number] = SerializationError
        expected = {number for number, (_, promised) in enumerate(cases) if promised == RUNS}
        with contextlib.suppress(TimeoutError):  # the differences say more
            await until(lambda: expected <= self.ran | errors.keys(), 60)
        differences = []
        for number, (options, promised) in enumerate(cases):
            outcome = errors.get(number, RUNS if number in self.ran else WAITS)
            if outcome != promised:
                shown = {name: f"{value!r:.40}" for name, value in options.items()}
                differences.append(f"{shown}: {outcome}, not {promised}")
        assert not differences, "\n".join(differences)


@pytest.fixture(params=["redis", "worker"])
def url(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "worker":
        redirect(monkeypatch, valkey, None)
    return valkey.url


@contextlib.asynccontextmanager
async def running(url: str, database: sa.Engine | None = None) -> AsyncIterator[Service]:
    service = Service(url, database)
    async with service.app:
        yield service


@pytest.mark.parametrize("seed", seeds(quick=1, total=10))
@pytest.mark.parametrize(
    "has_outbox",  # the relay uses threads, for which virtual time would not wait
    [pytest.param(False, id="send", marks=pytest.mark.virtual_time), pytest.param(True, id="outbox")],
)
async def test_a_job_runs_or_is_refused_as_promised(url: str, tmp_path: Path, has_outbox: bool, seed: int) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    try:
        async with running(url, database if has_outbox else None) as service:
            await service.check(draw_cases(seed, JOB_OPTIONS))
    finally:
        database.dispose()


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=1, total=10))
async def test_a_schedule_runs_or_is_refused_as_promised(url: str, seed: int) -> None:
    async with running(url) as service:
        await service.check(draw_cases(seed, SCHEDULE_OPTIONS, every=EVERY_SECOND, unique="{}"))


@pytest.mark.virtual_time
@pytest.mark.parametrize("text", [f"UTC {EVERY_SECOND}\n", f"UTC \n{EVERY_SECOND}\r\n\n", "UTC\n 1000ms"])
async def test_a_stored_schedule_with_a_line_end_runs(valkey: Server, text: str) -> None:
    async with running(valkey.url) as service:
        engine = service.app.connection.engine
        topic = engine.topics.all()["numbers"]
        batch = build_batch([Record(0, 0, None, b"7", ())])
        assert await engine.part(JobParts).schedules.store(topic, "old", Schedule(text, 1, batch))
        await until(lambda: service.ran == {7})
        stored = await engine.part(JobParts).schedules.find(topic, "old")
        assert stored and stored.next_ms > 1
        assert stored.batch == batch


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "options",
    [
        {"every": "1s", "unique": "x" * 1_001, "skip_if_busy": False},
        {"every": "0," * 500 + "0-59 * * * * *", "unique": "x"},
        {"delay": 1, "headers": [("a", "b")] * 1_001},
    ],
    ids=["name", "times", "headers"],
)
async def test_what_only_workers_refuse_runs_directly_with_a_warning(
    valkey: Server, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    warn_once.cache_clear()
    async with running(valkey.url) as service:
        await service.check([(options, RUNS)])
    assert "cannot be stored with a kafka:// URL" in caplog.text


@pytest.mark.parametrize(
    ("options", "send_error", "outbox_error"),
    [
        ({"at": "tomorrow"}, ValueError, ValueError),
        ({"headers": 5}, SerializationError, SerializationError),
        ({"headers": 5, "delay": 1}, TypeError, SerializationError),
        ({"key": "\ud800"}, UnicodeEncodeError, SerializationError),
    ],
    ids=["at", "headers", "delayed headers", "key"],
)
async def test_a_wrong_type_raises_at_the_send(
    valkey: Server, tmp_path: Path, options: dict[str, Any], send_error: type[Exception], outbox_error: type[Exception]
) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    try:
        async with running(valkey.url, database) as service:
            with pytest.raises(send_error):
                await service.queue.send(1, **options)
            with pytest.raises(outbox_error):
                await service.send(1, options)
    finally:
        database.dispose()


@pytest.mark.virtual_time
async def test_a_declared_schedule_whose_name_cannot_be_stored_fails_the_start(url: str) -> None:
    service = Service(url, database=None)
    service.queue.every("1h", 1, unique="\ud800")
    with pytest.raises(KafkaError, match="unique = "):
        async with service.app:
            pass


@pytest.mark.virtual_time
async def test_the_state_of_a_job_can_have_a_large_call(url: str) -> None:
    async with running(url) as service:
        store = get_queue_store(service.queue.sender, "numbers")
        job_id = "0123456789abcdef"
        call = b"1" * 1_000_000
        await store.register(
            None, 0, job_id, -1, "", function="f", keep_ms=1_000, due_ms=0, delay_ms=0, durable=False, data=call
        )
        state = await store.read(job_id)
        assert state and state.sent and call in state.sent


@pytest.mark.parametrize("mode", ["inbox", "exactly_once"])
async def test_a_handler_that_stores_its_jobs_later_learns_of_a_long_key_at_once(tmp_path: Path, mode: str) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    app = RedBroker()
    app.outbox(database)
    mails = app.queue("mails")
    options: dict[str, Any] = {"inbox": app.inbox(database)} if mode == "inbox" else {"exactly_once": True}
    errors = []

    @app.topic("orders").subscribe(group="billing", **options)
    def bill(order: bytes) -> None:
        try:
            mails.blocking.send(order, unique="x" * 1_001)
        except DeliveryError as error:
            errors.append(error)

    try:
        async with app.test() as t:
            await t.send("orders", b"")
    finally:
        database.dispose()
    assert len(errors) == 1


async def test_more_schedules_than_a_worker_stores_get_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    monkeypatch.setattr("redbroker.features.jobs.app.waiting_jobs.SCHEDULES_MAX", 2)
    app = RedBroker()
    reports = app.queue("reports", value=int)
    async with app.test():
        for number in range(3):
            assert "schedules" not in caplog.text
            await reports.send(number, every="1h", unique=str(number))
    assert "Topic reports has more than 2 schedules" in caplog.text
