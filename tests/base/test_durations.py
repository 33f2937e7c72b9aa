"""Each duration of the SDK can be a text, a timedelta or a number. The arguments and settings are found by reflection.

A row of `ARGUMENTS` passes a duration to one argument, and returns the seconds that take effect.
"""

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import math
import re
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import redbroker
from redbroker import (
    KafkaError,
    RedBroker,
    Retry,
    SettingsError,
    TryAgain,
    blocking,
    hopping,
    session,
    sliding,
    tumbling,
)
from redbroker.base.durations import parse_event_start, parse_start_time, parse_wait_s, to_ms, to_seconds
from redbroker.client import keywords
from redbroker.client.clock import ManualClock
from redbroker.client.config import STORAGE_SETTINGS, build_configs
from redbroker.client.consumer.work import Work
from redbroker.features.jobs.app.blocking_queue import SendOptions
from redbroker.features.jobs.rules.expiry import read_expiry_ms
from redbroker.features.jobs.rules.option_levels import read_time_limits
from redbroker.features.jobs.rules.records import read_result_keep_ms
from redbroker.features.jobs.storage.results import Results
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from tests.interface.sdk import calls, read_annotations, read_signature
from tests.interface.settings import CLIENTS
from tests.support.apps import host_of
from tests.support.repetitions import in_long
from tests.support.servers import Server

pytestmark = pytest.mark.slow


SECONDS = 42
SPANS = ("42s", "0.7m", "42000 ms", timedelta(seconds=SECONDS))
WRONG = (math.nan, "42", "soon", "1M", "-1s", "9" * 18 + "w", b"42s")
TIMED = re.compile(r"\b(float|timedelta|Duration|Span)\b")
UNIT = re.compile(r"(^|[_.])(ms|s|seconds|minutes|hours)($|[_.])")
NO_DURATIONS = {
    *("timestamp_ms", "time_ms", "due_ms", "first_ms", "last_ms", "start_ms", "end_ms"),  # points in time
    *("factor", "lag_s", "trim_entries_per_s"),  # a ratio, a result and a rate
}

Effect = Callable[[Any], float]


def arguments() -> dict[str, str]:
    """The annotation of each public argument that is a duration by its name or its type."""
    found = {}
    for call, function in calls():
        kinds = {name: str(each.annotation) for name, each in read_signature(function).parameters.items()}
        if "SendOptions" in kinds.get("options", ""):
            kinds |= read_annotations(SendOptions)
        for name, kind in kinds.items():
            if (TIMED.search(kind) or UNIT.search(name)) and name not in NO_DURATIONS:
                found[f"{call}({name})"] = kind
    return found


# --- effects --------------------------------------------------------------------------------------------------------


def handle(value: Any) -> None: ...


def subscription(**options: Any) -> Any:
    app = RedBroker()
    app.topic("t").subscribe(group="g", **options)(handle)
    return host_of(app).declared.subscriptions[0]


def worker(**options: Any) -> Any:
    queue = RedBroker().queue("q")
    queue.worker(**options)(handle)
    return queue.workers[0]


def functions(drain_s: Any = None, **options: Any) -> Any:
    queue = RedBroker().queue("q", drain_s=drain_s)
    queue.function(name="f", **options)(lambda: None)
    return queue.workers[0]


def relay(**options: Any) -> Any:
    app = RedBroker()
    app.outbox("default", **options)
    return host_of(app).declared.relay()


async def send_in_app(way: str, delay: Any) -> None:
    app = RedBroker()
    later = app.topic("later")
    errors = []

    async def forward(value: Any, ctx: Any) -> None:
        try:
            await ctx.send(later, b"", delay=delay)
        except ValueError as error:
            errors.append(error)

    app.topic("Context.send").subscribe(group="one")(forward)
    app.topic("BatchContext.send").subscribe(group="many", batch=5)(forward)
    async with app.test() as t:
        sends = {
            "TypedTopic.send": lambda: later.send(b"", delay=delay),
            "RedBroker.send": lambda: app.send("later", b"", delay=delay),
            "RedBroker.send_bytes": lambda: app.send_bytes("later", b"", delay=delay),
            "AppTest.send": lambda: t.send(later, b"", delay=delay),
            "BlockingTopic.send": lambda: asyncio.to_thread(later.blocking.send, b"", delay=delay),
            "BlockingApp.send": lambda: asyncio.to_thread(app.blocking.send, "later", b"", delay=delay),
        }
        await (sends[way]() if way in sends else t.send(way, b""))
    if errors:
        raise errors[0]


async def send_with_producer(way: str, delay: Any) -> None:
    async with redbroker.Producer() as producer:
        if way == "Producer.send":
            await producer.send("later", b"", delay=delay)
        elif way == "Work.send":
            Work([], producer.sessions.encode, mock.AsyncMock()).send("later", b"", delay=delay)
        else:
            async with producer.transaction() as transaction:
                transaction.send("later", b"", delay=delay)


def event(way: str, delay: Any) -> float:
    """The delay that a send takes from its argument. tests/engine/log/test_delayed_events.py has its effect."""
    starts = []

    def parse_and_note(*arguments: Any) -> Any:
        starts.append(parse_start_time(*arguments))
        return starts[-1]

    with mock.patch("redbroker.base.durations.parse_start_time", parse_and_note):
        if way == "BlockingAppTest.send":
            with RedBroker().test() as t:
                t.send("later", b"", delay=delay)
        elif way == "blocking.Producer.send":
            with blocking.Producer() as producer:
                producer.send("later", b"", delay=delay)
        elif way in PRODUCER_SENDS:
            asyncio.run(send_with_producer(way, delay))
        else:
            asyncio.run(send_in_app(way, delay))
    return starts[0].delay_ms / 1000


def job(way: str, name: str, duration: Any) -> float:
    """The delay, expiry or time limit of a job, the time between two of a schedule, or how long its result is kept."""
    app = RedBroker()
    times_ms = []
    options = {name: duration}
    queue = app.queue("q", **(options if way == "RedBroker.queue" else {}))

    async def work() -> None:
        times_ms.append(host_of(app).declared.sender.clock.now_ms())

    async def work_on(value: bytes) -> None:
        await work()

    if way.startswith(("Queue", "BlockingQueue")):
        queue.worker(work_on)
    else:
        function = queue.function(**(options if way == "FunctionDeclaration.__call__" else {}))(work)
    if way == "Queue.every":
        queue.every(**{"every": "1m", **options}, value=b"", unique="u")
    if name == "every":
        options["unique"] = "u"

    async def run() -> float:
        async with app.test() as t:
            start_ms = t.clock.now_ms()
            if way == "Queue.send":
                await queue.send(b"", **options)
            elif way == "BlockingQueue.send":
                await asyncio.to_thread(queue.blocking.send, b"", **options)
            elif way == "JobFunction.options":
                await function.options(**options).send()
            elif way == "FunctionSender.options":
                await function.options().options(**options).send()
            elif way in ("FunctionDeclaration.__call__", "RedBroker.queue") and name != "every":
                await function.send()
            if name == "result":
                return read_result_keep_ms((await t.records("q"))[0]) / 1000
            await t.advance(100)
            if name.endswith("timeout_s"):
                return read_time_limits((await t.records("q"))[0].headers)[name]
            if name == "expires":
                record = (await t.records("q"))[0]
                return (read_expiry_ms(record.headers, record.timestamp_ms) - record.timestamp_ms) / 1000
            return (times_ms[-1] - [start_ms, *times_ms][-2]) / 1000

    return asyncio.run(run())


def result_wait(is_blocking: bool, duration: Any) -> float:
    app = RedBroker()
    queue = app.queue("q")

    async def run() -> None:
        async with app.test():
            sent = await queue.send(b"", result=True)
            with pytest.raises(TimeoutError):
                await (asyncio.to_thread(sent.blocking.result, duration) if is_blocking else sent.result(duration))

    with mock.patch.object(Results, "wait", return_value=None) as wait:
        with mock.patch("redbroker.features.jobs.app.sent_job.time", monotonic=lambda: 0.0):
            asyncio.run(run())
        return round(sum(call.args[1] for call in wait.call_args_list), 6)  # a test waits in steps


def advanced(duration: Any) -> float:
    async def run() -> float:
        async with RedBroker().test() as t:
            start_ms = t.clock.now_ms()
            await t.advance(duration)
            return (t.clock.now_ms() - start_ms) / 1000

    return asyncio.run(run())


def advanced_without_async(duration: Any) -> float:
    with RedBroker().test() as t:
        start_ms = t.clock.now_ms()
        t.advance(duration)
        return (t.clock.now_ms() - start_ms) / 1000


def on_clock(method: str, duration: Any) -> float:
    """The seconds by which a clock has moved when the call ends."""
    clock = ManualClock(0)

    async def call() -> None:
        if method == "advance":
            clock.advance(duration)
        elif method == "timeout":
            with contextlib.suppress(TimeoutError):
                async with clock.timeout(duration):
                    await asyncio.Event().wait()
        else:
            await getattr(clock, method)(duration)

    async def run() -> float:
        task = asyncio.create_task(call())
        while True:
            for _ in range(5):
                await asyncio.sleep(0)
            if task.done() or clock.now_s() > 100:
                task.result()
                return clock.now_s()
            clock.advance(0.5)

    return asyncio.run(run())


def client_wait(call: str, name: str, duration: Any) -> float:
    """The first timeout that a method of a client starts. A poll ends at once."""
    *is_blocking, kind, method = call.split(".")
    module = {"getmany": "consumer.consumer", "getchunk": "consumer.consumer", "commit": "consumer.commits"}
    is_poll = method.startswith("get")
    started = mock.Mock(side_effect=lambda seconds: asyncio.timeout(0 if is_poll else seconds))
    watched_asyncio = SimpleNamespace(**vars(asyncio) | {"timeout": started})
    spy = mock.patch(f"redbroker.client.{module.get(method, 'producer.producer')}.asyncio", watched_asyncio)
    client = getattr(blocking if is_blocking else redbroker, kind)(**({"group_id": "g"} if kind == "Consumer" else {}))

    async def run() -> float:
        async with client:
            if is_poll:
                client.subscribe(["t"])
            with spy:
                await getattr(client, method)(**{name: duration})
            return started.call_args_list[0].args[0]

    if not is_blocking:
        return asyncio.run(run())
    with client:
        if is_poll:
            client.subscribe(["t"])
        with spy:
            getattr(client, method)(**{name: duration})
        return started.call_args_list[0].args[0]


def group_wait(module: Any, duration: Any) -> float:
    """The time limit with which the `Admin` of a module begins to wait for a group."""
    with mock.patch("redbroker.admin.client.wait_until_caught_up") as wait:

        async def run() -> None:
            async with redbroker.Admin() as admin:
                await admin.wait_for_group("g", timeout_s=duration)

        if module is blocking:
            with blocking.Admin() as admin:
                admin.wait_for_group("g", timeout_s=duration)
        else:
            asyncio.run(run())
    return wait.call_args.args[-1]


def numbers_in(value: Any) -> Iterator[float]:
    """The numbers with which a function creates an operator."""
    if type(value) in (int, float):
        yield value
    elif inspect.isfunction(value):
        yield from numbers_in(tuple(inspect.getclosurevars(value).nonlocals.values()))
    elif isinstance(value, functools.partial):
        yield from numbers_in(tuple(value.keywords.values()))
    elif isinstance(value, tuple):
        yield from (number for each in value for number in numbers_in(each))
    elif type(value).__name__ == "Aggregation":
        yield from numbers_in(tuple(getattr(value, each.name) for each in dataclasses.fields(value)))


def built(build: Callable[[Any, Any], object], duration: Any) -> Any:
    app = RedBroker(application_id="shop")
    build(app, duration)
    return app.topology


def in_topology(build: Callable[[Any, Any], object], duration: Any) -> float:
    """The longest time that an operator gets."""
    return max(numbers_in(tuple((each.make, each.idle_ms) for each in built(build, duration).nodes))) / 1000


def grouped(app: Any) -> Any:
    return app.stream("s").group_by_key()


def join(app: Any, **window: Any) -> Any:
    return app.stream("s").join(
        app.stream("other"), lambda left, right: left, **{"within": "1s", "grace": "0s", **window}
    )


def process(key: Any, value: Any, ctx: Any) -> None: ...


WINDOWS: dict[str, tuple[Callable[[Any], Any], str]] = {
    "tumbling(size)": (lambda d: tumbling(d, grace="0s"), "size_ms"),
    "tumbling(grace)": (lambda d: tumbling("1s", grace=d), "grace_ms"),
    "hopping(size)": (lambda d: hopping(d, "1s", grace="0s"), "size_ms"),
    "hopping(advance)": (lambda d: hopping("1h", d, grace="0s"), "advance_ms"),
    "hopping(grace)": (lambda d: hopping("2s", "1s", grace=d), "grace_ms"),
    "sliding(difference)": (lambda d: sliding(d, grace="0s"), "difference_ms"),
    "sliding(grace)": (lambda d: sliding("1s", grace=d), "grace_ms"),
    "session(gap)": (lambda d: session(d, grace="0s"), "gap_ms"),
    "session(grace)": (lambda d: session("1s", grace=d), "grace_ms"),
}
TOPOLOGIES: dict[str, Callable[[Any, Any], object]] = {
    "RedBroker.table(ttl)": lambda app, d: app.table("t", ttl=d),
    "RedBroker.table(history)": lambda app, d: app.table("t", history=d),
    "Stream.to_table(ttl)": lambda app, d: app.stream("s").to_table(ttl=d),
    "Stream.process(idle)": lambda app, d: app.stream("s").process(process, idle=d),
    "Stream.join(within)": lambda app, d: join(app, within=d),
    "Stream.join(before)": lambda app, d: join(app, before=d, after="0s"),
    "Stream.join(after)": lambda app, d: join(app, after=d, before="0s"),
    "Stream.join(grace)": lambda app, d: join(app, grace=d),
    "Stream.join(idle)": lambda app, d: join(app, idle=d),
    "Grouped.count(ttl)": lambda app, d: grouped(app).count(ttl=d),
    "Grouped.sum(ttl)": lambda app, d: grouped(app).sum(ttl=d),
    "Grouped.mean(ttl)": lambda app, d: grouped(app).mean(ttl=d),
    "Grouped.min(ttl)": lambda app, d: grouped(app).min(ttl=d),
    "Grouped.max(ttl)": lambda app, d: grouped(app).max(ttl=d),
    "Grouped.top(ttl)": lambda app, d: grouped(app).top(3, ttl=d),
    "Grouped.reduce(ttl)": lambda app, d: grouped(app).reduce(max, ttl=d),
    "Grouped.aggregate(ttl)": lambda app, d: grouped(app).aggregate(int, lambda value, total: total, ttl=d),
    "Grouped.process(idle)": lambda app, d: grouped(app).process(process, idle=d),
    "Grouped.windowed_by(retention)": lambda app, d: (
        grouped(app).windowed_by(tumbling("1s", grace="0s"), retention=d).count()
    ),
    "Grouped.windowed_by(idle)": lambda app, d: grouped(app).windowed_by(tumbling("1s", grace="0s"), idle=d).count(),
}
CLIENT_WAITS = {
    "Consumer.getmany": "timeout_ms",
    "Consumer.getchunk": "timeout_ms",
    "Consumer.commit": "timeout_ms",
    "Producer.flush": "timeout_s",
    "Producer.close": "timeout_s",
    "blocking.Consumer.getmany": "timeout_ms",
    "blocking.Consumer.getchunk": "timeout_ms",
    "blocking.Consumer.commit": "timeout_ms",
    "blocking.Producer.flush": "timeout_s",
}


def request_s(**options: Any) -> float:
    return RedBroker().queue("q")._build_request(b"", **options).timeout_ms / 1000


def function_options(**options: Any) -> dict[str, Any]:
    return RedBroker().queue("q").function(name="f")(lambda: None).options(**options)._request_options


JOBS = {
    "Queue.send": "delay result every expires timeout_s soft_timeout_s",
    "BlockingQueue.send": "delay result every expires timeout_s soft_timeout_s",
    "Queue.every": "every expires timeout_s soft_timeout_s",
    "JobFunction.options": "delay result every expires timeout_s soft_timeout_s",
    "FunctionSender.options": "delay result every expires timeout_s soft_timeout_s",
    "FunctionDeclaration.__call__": "result every expires",
    "RedBroker.queue": "result expires",
}
GROUP_WAITS = ("Admin.wait_for_group", "blocking.Admin.wait_for_group")
PRODUCER_SENDS = ("Producer.send", "blocking.Producer.send", "Transaction.send", "Work.send")
EVENT_SENDS = (
    *("TypedTopic.send", "RedBroker.send", "RedBroker.send_bytes", "BlockingTopic.send", "BlockingApp.send"),
    *("Context.send", "BatchContext.send", "AppTest.send", "BlockingAppTest.send"),
    *PRODUCER_SENDS,
)
ARGUMENTS: dict[str, Effect] = {
    **{f"{way}(delay)": functools.partial(event, way) for way in EVENT_SENDS},
    "Retry(backoff_s)": lambda d: Retry(backoff_s=d).backoff_s,
    "Retry(backoff_max_s)": lambda d: Retry(backoff_max_s=d).pause_s(19),
    "Queue.request(timeout)": lambda d: request_s(timeout=d),
    "JobFunction.options(timeout)": lambda d: request_s(**function_options(timeout=d)),
    "FunctionSender.options(timeout)": lambda d: request_s(**function_options(timeout=d)),
    "TryAgain(delay)": lambda d: TryAgain(d).delay_ms / 1000,
    "TypedTopic.subscribe(timeout_s)": lambda d: subscription(timeout_s=d).timeout_s,
    "TypedTopic.subscribe(drain_s)": lambda d: subscription(drain_s=d).drain_s,
    "TypedTopic.subscribe(stuck_after_s)": lambda d: subscription(stuck_after_s=d).stuck_after_s,
    "TypedTopic.subscribe(batch_wait)": lambda d: subscription(batch=5, batch_wait=d).batch_wait_ms / 1000,
    "RedBroker.queue(lock)": lambda d: RedBroker().queue("q", lock=d).options.lock_ms / 1000,
    "RedBroker.queue(keep)": lambda d: RedBroker().queue("q", keep=d).options.keep_ms / 1000,
    "RedBroker.queue(drain_s)": lambda d: functions(drain_s=d).drain_s,
    "RedBroker.queue(timeout_s)": lambda d: RedBroker().queue("q", timeout_s=d).options.defaults.timeout_s,
    "RedBroker.queue(soft_timeout_s)": lambda d: (
        RedBroker().queue("q", soft_timeout_s=d, own_process=True).options.defaults.soft_timeout_s
    ),
    "RedBroker.outbox(poll)": lambda d: relay(poll=d)._poll_s,
    "RedBroker.outbox(lock)": lambda d: relay(lock=d)._lock._lock_ms / 1000,
    "RedBroker.inbox(keep)": lambda d: RedBroker().inbox("default", keep=d)._keep_ms / 1000,
    "Queue.worker(drain_s)": lambda d: worker(drain_s=d).drain_s,
    "Queue.worker(timeout_s)": lambda d: worker(timeout_s=d).targets[""].options.timeout_s,
    "FunctionDeclaration.__call__(timeout_s)": lambda d: functions(timeout_s=d).targets["f"].options.timeout_s,
    "Queue.worker(soft_timeout_s)": lambda d: (
        worker(soft_timeout_s=d, own_process=True).targets[""].options.soft_timeout_s
    ),
    "FunctionDeclaration.__call__(soft_timeout_s)": lambda d: (
        functions(soft_timeout_s=d, own_process=True).targets["f"].options.soft_timeout_s
    ),
    "SentJob.result(timeout_s)": functools.partial(result_wait, False),
    "BlockingSentJob.result(timeout_s)": functools.partial(result_wait, True),
    "Admin.wait_for_group(timeout_s)": functools.partial(group_wait, redbroker),
    "blocking.Admin.wait_for_group(timeout_s)": functools.partial(group_wait, blocking),
    "AppTest.advance(seconds)": advanced,
    "BlockingAppTest.advance(seconds)": advanced_without_async,
    **{
        f"ManualClock.{method}(seconds)": functools.partial(on_clock, method)
        for method in ("advance", "sleep", "sleep_at_least", "timeout")
    },
    **{f"{way}({name})": functools.partial(job, way, name) for way, names in JOBS.items() for name in names.split()},
    **{f"{call}({name})": functools.partial(client_wait, call, name) for call, name in CLIENT_WAITS.items()},
    **{place: lambda d, row=row: getattr(row[0](d), row[1]) / 1000 for place, row in WINDOWS.items()},
    **{place: functools.partial(in_topology, build) for place, build in TOPOLOGIES.items()},
}


# --- arguments ------------------------------------------------------------------------------------------------------


def test_the_table_has_each_duration_of_the_interface() -> None:
    assert arguments().keys() == ARGUMENTS.keys()


def list_argument_cases() -> list[Any]:
    """Pair each argument with whether to try all spellings. If it starts an app or client, that is `long`."""
    slow_calls = {*JOBS, *EVENT_SENDS, *CLIENT_WAITS, *GROUP_WAITS, "SentJob.result", "BlockingSentJob.result"}
    slow_calls.remove("RedBroker.queue")
    cases = []
    for place in ARGUMENTS:
        if place.partition("(")[0] in slow_calls:
            cases += [(place, False), *in_long((place, True))]
        else:
            cases.append((place, True))
    return cases


@pytest.mark.parametrize(("place", "all_spellings"), list_argument_cases())
def test_an_argument_has_the_same_effect_however_it_is_written(
    place: str, all_spellings: bool, request: pytest.FixtureRequest
) -> None:
    call, name = place[:-1].split("(")
    if call in (*CLIENT_WAITS, *PRODUCER_SENDS, *GROUP_WAITS):
        request.getfixturevalue("monkeypatch").setenv("REDBROKER_STORAGE_URL", request.getfixturevalue("valkey").url)
    is_stream = place in WINDOWS or place in TOPOLOGIES
    number = SECONDS * 1000 if name.endswith("_ms") else SECONDS
    if not all_spellings:
        right_durations = ("42s", number)
        wrong_durations = ("soon",)
    elif is_stream:
        right_durations = SPANS
        wrong_durations = (*WRONG, number)
    else:
        right_durations = (*SPANS, number)
        wrong_durations = WRONG
    for duration in right_durations:
        assert ARGUMENTS[place](duration) == SECONDS, duration
    allowed = {"result": True, "before": "-1s", "after": "-1s"}.get(name)
    for duration in wrong_durations:
        if duration == allowed:
            continue
        with pytest.raises(KafkaError if is_stream else ValueError, match=rf"{name} ?= ?{re.escape(repr(duration))}"):
            ARGUMENTS[place](duration)


@pytest.mark.parametrize("place", [*WINDOWS, *TOPOLOGIES])
def test_the_stored_description_is_the_same_however_a_duration_is_written(place: str) -> None:
    build = TOPOLOGIES.get(place, lambda app, d: grouped(app).windowed_by(WINDOWS[place][0](d)).count())
    assert len({built(build, each).describe("shop").model_dump_json() for each in SPANS}) == 1


def test_stored_windows_are_described_as_before() -> None:
    topology = built(lambda app, d: grouped(app).windowed_by(session(d, grace="0s")).count(store="visits"), "1.1s")
    assert topology.describe().parts[0].stores["visits"].window == "session 1100"


def test_one_side_of_a_join_can_be_negative() -> None:
    assert in_topology(lambda app, d: join(app, before="-1m", after=d), "1m") == 60
    with pytest.raises(KafkaError, match="leave no time for partners"):
        built(lambda app, d: join(app, before="-1m", after=d), "59s")


# --- settings and configs -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("client", CLIENTS)
def test_a_setting_has_the_same_value_however_it_is_written(client: str) -> None:
    model = CLIENTS[client]
    names = {*model.model_fields, *model.kafka_names, *STORAGE_SETTINGS} - model.unavailable.keys() - NO_DURATIONS
    for name in filter(UNIT.search, names):
        ours = model.kafka_names.get(name, name)
        number, spans = (42, ("42m", timedelta(minutes=42))) if "minutes" in name else (SECONDS * 1000, SPANS)
        for duration in (*spans, number, str(number)):
            for given in ((None, {name: duration}), ({name.replace("_", "."): duration}, {})):
                config, settings = build_configs(model, None, *given)
                assert getattr(config if ours in model.model_fields else settings, ours) == number, (name, duration)
        too_fine = () if ours == "linger_ms" else ("0.4ms", timedelta(microseconds=400))
        for duration in (math.nan, "soon", "1M", "-1s", -1, timedelta(seconds=-1), *too_fine):
            with pytest.raises(SettingsError, match=re.escape(f"{ours} = {duration!r} is wrong: ")):
                build_configs(model, None, None, {name: duration})


def test_a_batch_can_linger_for_less_than_a_millisecond() -> None:
    for duration in (0.4, "0.4ms", timedelta(microseconds=400)):
        assert redbroker.Producer(linger_ms=duration).config.linger_ms == 0.4


def test_a_consumer_can_start_a_duration_ago() -> None:
    for policy in ("by_duration:PT1H30M", "by_duration:1h30m"):
        assert redbroker.Consumer(auto_offset_reset=policy).config.reset_duration_ms == 5_400_000


async def test_a_topic_config_has_the_same_value_however_it_is_written(valkey: Server) -> None:
    names = list(filter(UNIT.search, TOPIC_CONFIGS))
    stored = dict.fromkeys(names, "42000")
    async with redbroker.Admin(valkey.url) as admin:
        for number, duration in enumerate((*SPANS, 42_000)):
            configs = dict.fromkeys(names, duration)
            app = RedBroker(valkey.url)
            await admin.create_topic(f"created-{number}", 1, configs)
            await admin.create_topic(f"changed-{number}", 1)
            await admin.alter_configs(f"changed-{number}", configs)
            app.topic(f"declared-{number}", configs=configs)
            async with app, redbroker.Admin(valkey.url) as later:
                for way in ("created", "changed", "declared"):
                    assert (await later.describe_topic(f"{way}-{number}")).configs == stored
        # Neither may become 0, which deletes all records, or -1, which keeps them for ever.
        for duration in ("0.4ms", timedelta(microseconds=400), timedelta(milliseconds=-1)):
            with pytest.raises(KafkaError, match=re.escape(f"retention.ms = {duration!r} is wrong: ")):
                await admin.alter_configs("changed-0", {"retention.ms": duration})


# --- types ----------------------------------------------------------------------------------------------------------


def test_the_annotations_accept_texts_and_timedeltas() -> None:
    """For `Retry`, see tests/type_checks/durations.py."""
    kinds = {place: kind for place, kind in arguments().items() if not place.startswith("Retry(")}
    for settings in (keywords.AppSettings, keywords.ConsumerSettings, keywords.ProducerSettings):
        kinds |= {name: kind for name, kind in read_annotations(settings).items() if UNIT.search(name)}
    assert {place for place, kind in kinds.items() if not re.search("Duration|Span", kind)} <= NO_DURATIONS


# --- limits and errors ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (
            lambda: TryAgain("soon"),
            'delay = \'soon\' is wrong: expected a time with a unit, such as "30s", "15m" or "7d", or a number of'
            " seconds.",
        ),
        (lambda: TryAgain("30"), "delay = '30' is wrong: it has no unit; expected a time with a unit"),
        (lambda: TryAgain(None), "delay = None is wrong: expected a time"),
        (lambda: TryAgain(-1), 'delay = -1 is wrong: the minimum is "0s".'),
        (lambda: TryAgain(math.inf), 'delay = inf is wrong: the maximum is "36500d".'),
        (lambda: TryAgain(True), "delay = True is wrong: expected a time with a unit"),
        (lambda: Retry(backoff_s=timedelta(seconds=-1)), 'is wrong: the minimum is "0s".'),
        (lambda: worker(timeout_s="0s"), "timeout_s = '0s' is wrong: expected more than 0."),
        (lambda: subscription(stuck_after_s=timedelta()), "is wrong: expected more than 0."),
        (
            lambda: tumbling(5, grace="0s"),
            'size = 5 is wrong: it has no unit; expected a time with a unit, such as "30s"',
        ),
        (lambda: tumbling("0s", grace="0s"), "size = '0s' is wrong: the minimum is \"1ms\"."),
        (lambda: tumbling("1.5ms", grace="0s"), "size = '1.5ms' is wrong: expected a whole number of milliseconds."),
        (lambda: session(timedelta(microseconds=1), grace="0s"), "is wrong: expected a whole number of milliseconds."),
    ],
)
def test_an_error_names_the_argument_and_what_is_right(write: Callable[[], Any], message: str) -> None:
    with pytest.raises((ValueError, KafkaError), match=re.escape(message)):
        write()


def test_a_duration_of_another_type_is_refused() -> None:
    with pytest.raises(ValueError, match=r"timeout_s = \[5\] is wrong"):
        subscription(timeout_s=[5])


def test_computed_durations_need_no_check_by_the_program() -> None:
    assert [parse_wait_s("timeout_ms", each) for each in (-5, timedelta(seconds=-5), math.inf)] == [0, 0, math.inf]
    assert [to_ms("delay", each) for each in (0.0004, timedelta(microseconds=400), 1 / 3)] == [0, 0, 333]
    assert to_seconds("backoff_max_s", math.inf) == math.inf


def test_streams_take_long_times_exactly() -> None:
    for duration in (timedelta(days=400_000, milliseconds=1), "400000d1ms"):
        assert session(duration, grace="0s").gap_ms == 400_000 * 86_400_000 + 1


def test_false_and_less_than_a_millisecond_count_as_zero() -> None:
    assert (Retry(backoff_s=False).backoff_s, TryAgain("0.4ms").delay_ms) == (0, 0)
    assert redbroker.Producer(linger_ms=False).config.linger_ms == 0


def test_a_point_in_time_and_a_duration_of_an_event_are_not_confused() -> None:
    with pytest.raises(ValueError, match="Fix: pass a point in time as at="):
        parse_event_start(time.time() + 900, None)
    with pytest.raises(ValueError, match="Fix: pass it as delay"):
        parse_event_start(None, timedelta(minutes=1))
    assert parse_event_start("3650d", None).delay_ms == 3650 * 86_400_000
