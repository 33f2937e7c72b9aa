"""A program loads only the parts that it declares, and has all of them after its start."""

import sys
from pathlib import Path

import pytest

from tests.support.programs import run_program
from tests.support.servers import Server

pytestmark = pytest.mark.slow


LIBRARIES = {"fastcrc", "hiredis", "opentelemetry", "orjson", "pydantic", "pydantic_core", "typing_extensions"}
THEIR_DEPENDENCIES = {"annotated_types", "idna", "importlib_metadata", "sniffio", "typing_inspection", "zipp"}
"""Which of these are loaded depends on the versions of the libraries."""

SENDER_PACKAGES = """
    app app.calls app.declarations app.hosting app.sending app.topics app.values base client client.producer
    client.values engine engine.audit engine.health engine.log engine.metadata engine.redis engine.redis.routing
    engine.redis.service engine.shares metrics settings settings.kafka_configs wire
"""
"""The packages of RedBroker whose modules a sender may load, except `NOT_OF_SENDERS`."""
SENDER_MODULES = {
    "app.handlers": "batch_context event_group handler_inbox subscription",
    "app.wiring": "connection engine schemas",
    "client.consumer": "config",
    "engine.janitor": "election intervals",
    "engine.reports": "activity service_reporter service_reports",
    "engine.roles": "candidate writing",
    "engine.rules": "member_label producer_epoch",
    "security": "addresses",
}
"""All that a sender of events loads from other packages."""
JOB_SENDER_PACKAGES = "features.jobs.app features.jobs.app.values features.jobs.storage"
JOB_SENDER_MODULES = {
    "features": "jobs",
    "features.jobs": "app rules storage",
    "features.jobs.app.limits": "job_keys parsing",
    "features.jobs.rules": "expiry key_names option_levels records set_ids timetable",
}
"""What a sender of jobs loads in addition."""
SENDER_MODULES_MAX = 349
"""A script that sends one job spends most of its time on imports."""
HANDLER_PACKAGES = f"""
    {SENDER_PACKAGES} {" ".join(SENDER_MODULES)} admin admin.reports app.shapes engine.groups engine.transactions
    app.handlers.call app.handlers.commit app.handlers.order app.handlers.start
"""

OF_HANDLERS = {
    "opentelemetry.trace",
    "redbroker.engine.rules.classic_types",
    "redbroker.engine.rules.consumer_group",
    "redbroker.wire.schema",
    "re2",
    "redbroker.app.handlers.runner",
    "redbroker.app.sending.result_buffer",
    "redbroker.client.consumer.consumer",
}
OF_JOBS = {"redbroker.features.jobs.app.runner", "redbroker.features.jobs.app.processes.template"}
OF_WORKERS = {"redbroker.features.tier.copying", "redbroker.features.tier.reading"}
OF_RUNNERS = {
    "redbroker.app.calls.chain",
    "redbroker.features.jobs.app.failure_callbacks",
    "redbroker.engine.redis.routing.presence",
    "redbroker.app.hosting.restarts",
    "redbroker.engine.shares.dead_letters",
    "redbroker.engine.shares.reader",
}
NOT_OF_SENDERS = OF_HANDLERS | OF_JOBS | OF_WORKERS | OF_RUNNERS

APP = """
import asyncio, sys
before = set(sys.modules)
from redbroker import RedBroker, Retry
app = RedBroker(sys.argv[1], group_initial_rebalance_delay_ms=0)
"""

HANDLER = """
numbers = app.topic("numbers", value=int, partitions=1)
@numbers.subscribe(group="dividers", dlq="numbers.dlq")
def handle(number: int) -> None:
    1 / number
send, part = numbers.send, "subscriptions"
"""

JOB = """
@app.queue("work", retry=Retry(attempts=1)).function(result=True)
def divide(number: int) -> float:
    return 1 / number
send, part = divide.send, "queues"
"""

SUCCEED_AND_FAIL = """
async def main():
    async with app:
        at_start = set(sys.modules)
        await send(1)
        await send(0)
        while not all(app.health()[part][0][count] for count in ("handled", "dead")):
            await asyncio.sleep(0.01)
    late = [name for name in set(sys.modules) - at_start if name.split(".")[0] not in sys.stdlib_module_names]
    assert not late, late
asyncio.run(main())
"""


def list_loaded_modules(program: str, server: Server) -> set[str]:
    return set(run_program(f"{APP}{program}\nprint(*set(sys.modules) - before)", server.url).split())


def check_libraries(modules: set[str], libraries: set[str]) -> None:
    top_names = {name.partition(".")[0] for name in modules if not name.startswith("_")}
    assert top_names - sys.stdlib_module_names - THEIR_DEPENDENCIES <= {"redbroker", *libraries}


def group_by_package(modules: set[str]) -> dict[str, str]:
    """Return the modules of RedBroker in the form of `SENDER_MODULES`."""
    names_by_package: dict[str, list[str]] = {}
    for module in sorted(modules):
        package, _, name = module.rpartition(".")
        if package.startswith("redbroker."):
            names_by_package.setdefault(package.removeprefix("redbroker."), []).append(name)
    return {package: " ".join(names) for package, names in names_by_package.items()}


def list_features(modules: set[str]) -> list[str]:
    return sorted(name for name in modules if name.startswith("redbroker.features"))


def test_a_sender_of_events_loads_no_feature(valkey: Server) -> None:
    program = f"{HANDLER}numbers.blocking.send(1)"
    assert not list_features(list_loaded_modules(program, valkey))  # it creates the topics

    modules = list_loaded_modules(program, valkey)
    assert not list_features(modules)
    names_by_package = group_by_package(modules)
    for package in SENDER_PACKAGES.split():
        del names_by_package[package]
    assert names_by_package == SENDER_MODULES


def test_the_test_the_health_and_the_metrics_of_a_handler_load_no_feature(valkey: Server) -> None:
    program = """
from prometheus_client import CollectorRegistry, generate_latest
registry = CollectorRegistry()
app.metrics(registry)
async def main():
    async with app.test() as t:
        await t.send(numbers, 1)
        await t.advance(60)
        assert app.health()["subscriptions"][0]["handled"] == 1
        assert b"redbroker_client_up 1.0" in generate_latest(registry)
asyncio.run(main())
"""
    assert not list_features(list_loaded_modules(HANDLER + program, valkey))


def test_a_sender_loads_no_other_role_although_it_declares_handlers_and_jobs(valkey: Server) -> None:
    program = f"{HANDLER}{JOB}numbers.blocking.send(1)\ndivide.blocking.send(1)"
    first_modules = list_loaded_modules(program, valkey)
    assert "redbroker.engine.roles.reading" in first_modules  # it creates the group of the new queue
    assert not first_modules & {"redbroker.app.handlers.runner", *OF_JOBS, *OF_WORKERS}

    modules = list_loaded_modules(program, valkey)
    check_libraries(modules, LIBRARIES)
    assert not modules & NOT_OF_SENDERS
    names_by_package = group_by_package(modules)
    for package in (*SENDER_PACKAGES.split(), *JOB_SENDER_PACKAGES.split()):
        del names_by_package[package]
    assert names_by_package == SENDER_MODULES | JOB_SENDER_MODULES
    assert sum(name.startswith("redbroker.") for name in modules) <= SENDER_MODULES_MAX


def test_a_sender_of_jobs_loads_nothing_for_subscriptions_or_for_rare_values(valkey: Server) -> None:
    program = f"{JOB}divide.blocking.send(1)"
    list_loaded_modules(program, valkey)  # it creates the queue

    modules = list_loaded_modules(program, valkey)
    assert not modules & {"redbroker.app.handlers", "pydantic.networks", "pydantic.root_model"}


def test_a_sender_imports_what_it_needs_later(valkey: Server) -> None:
    list_loaded_modules(HANDLER + SUCCEED_AND_FAIL, valkey)
    program = """
async def main():
    async with app:
        assert "redbroker.engine.rules.consumer_group" not in sys.modules
        assert (await app.connection.engine.groups.get("dividers")).type == "consumer"
        assert await app.job_set("unknown").status() is None
        from opentelemetry import trace
        with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, is_remote=False))):
            await app.send("traced", b"1")
        from redbroker import Consumer
        async with Consumer("traced", storage=app.connection, auto_offset_reset="earliest") as consumer:
            record = await anext(aiter(consumer))
        assert "traceparent" in dict(record.headers)
asyncio.run(main())
"""
    run_program(APP + program, valkey.url)


def test_an_admin_client_loads_jobs_only_for_a_queue(valkey: Server) -> None:
    program = """
from redbroker import Admin
async def main():
    async with Admin(sys.argv[1]) as admin:
        await admin.create_topic("work", if_not_exists=True)
        await admin.add_partitions("work", 64)
        await admin.delete_topic("work")
asyncio.run(main())
"""
    assert not list_features(list_loaded_modules(program, valkey))

    list_loaded_modules(f"{JOB}divide.blocking.send(1)", valkey)  # it creates the queue `work`
    features = list_features(list_loaded_modules(program, valkey))
    assert {name.split(".")[2] for name in features[1:]} == {"jobs"}  # the first is the package of all features


def test_a_fork_waits_for_a_late_import_in_another_thread(tmp_path: Path) -> None:
    slow_module = "import __main__, logging, time; __main__.began.set(); time.sleep(0.2); log = logging.getLogger('a')"
    (tmp_path / "slow.py").write_text(slow_module)
    program = """
import os, signal, sys, threading, warnings
from redbroker.base.late_module import LateModule
warnings.simplefilter("ignore")  # of a fork with threads
sys.path.append(sys.argv[1])
slow = LateModule("slow")
began = threading.Event()
threading.Thread(target=lambda: slow.log).start()
began.wait()
if os.fork() == 0:
    signal.alarm(20)
    print(slow.log.name, flush=True)
    os._exit(0)
os.wait()
"""
    assert run_program(program, str(tmp_path)).split() == ["a"]


def test_a_plain_handler_loads_its_runner_at_the_start_and_no_other(valkey: Server) -> None:
    modules = list_loaded_modules(HANDLER + SUCCEED_AND_FAIL, valkey)
    check_libraries(modules, {*LIBRARIES, "anyio", "re2"})
    assert not list_features(modules)
    assert set(group_by_package(modules)) == set(HANDLER_PACKAGES.split())
    assert modules & (OF_HANDLERS | OF_JOBS | OF_WORKERS) == OF_HANDLERS


def test_a_queue_loads_its_runner_at_the_start(valkey: Server) -> None:
    of_cleanup = {"redbroker.features.jobs.storage.cancelled_jobs", "redbroker.features.jobs.storage.finished"}
    assert list_loaded_modules(JOB + SUCCEED_AND_FAIL, valkey) >= OF_JOBS | OF_RUNNERS | of_cleanup


def test_a_connection_loads_the_parts_for_voters_before_it_connects() -> None:
    program = "import sys, redbroker; redbroker.Connection(sys.argv[1]); print(*sys.modules)"
    modules = set(run_program(program, "redis+voters://127.0.0.1:1").split())
    assert modules >= {"redbroker.features.quorum.redis.voters", "redbroker.features.quorum.redis.in_sync_copies"}
    assert not list_features(set(run_program(program, "redis://127.0.0.1:1").split()))


def test_the_first_query_of_an_app_without_streams_imports_nothing(valkey: Server) -> None:
    program = """
import asyncio, contextlib, sys
from redbroker import KafkaError, RedBroker
async def main():
    async with RedBroker(sys.argv[1], application_id="fraud") as app:
        at_start = set(sys.modules)
        with contextlib.suppress(KafkaError):  # the store does not exist
            await app.query("users").get("ann")
        print(*set(sys.modules) - at_start - sys.stdlib_module_names)
asyncio.run(main())
"""
    assert run_program(program, valkey.url).split() == []


def test_annotations_resolve_before_streams_are_loaded() -> None:
    program = """
import typing
from redbroker import RedBroker
for method in RedBroker.stream, RedBroker.table, RedBroker.global_table, RedBroker.query, RedBroker.job_set:
    print(typing.get_type_hints(method)["return"].__name__)
"""
    assert run_program(program).split() == ["Stream", "Table", "GlobalTable", "Query", "JobSet"]


def test_annotations_resolve_before_jobs_are_loaded() -> None:
    program = """
import typing
from redbroker import RedBroker
for method in RedBroker.queue, RedBroker.job:
    print(typing.get_type_hints(method)["return"].__name__)
"""
    assert run_program(program).split() == ["Queue", "SentJob"]
