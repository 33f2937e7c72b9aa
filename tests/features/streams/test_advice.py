"""Each advice of streams works: a user who follows it, on the same stored state, gets right results and no warning.

The cases are in `following/`. A correct program gets no warning.
"""

import ast
import importlib
import logging
import pkgutil
import traceback
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import Any

import orjson
import pytest

from examples.flights import flights
from redbroker import RedBroker
from redbroker.base.advice import Advice, Finding
from redbroker.base.errors import KafkaError
from tests.features.streams.following import at_run_time, at_the_start, refused  # noqa: F401
from tests.features.streams.following.deployments import CASES, Case, Deployments, make_app

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

PACKAGES = ("redbroker.features.streams", "redbroker.features.streams.app", "redbroker.app.topics")
WARNINGS = [case for case in CASES if isinstance(case.advice, Advice)]
REFUSALS = [case for case in CASES if isinstance(case.advice, str)]


def name_case(case: Case) -> str:
    return case.program.__name__


def get_finding(record: logging.LogRecord) -> Finding | None:
    arguments = record.args if isinstance(record.args, tuple) else ()
    return next((argument for argument in arguments if isinstance(argument, Finding)), None)


async def run_earlier_version(run: Deployments, case: Case) -> None:
    if case.earlier is not None:
        app = make_app()
        steps = case.earlier(app)
        await run.deploy(app)
        await run.run_round(steps)


async def run_program(run: Deployments, case: Case, *, is_fixed: bool) -> None:
    app = make_app(**case.settings) if is_fixed else make_app()
    steps = case.program(app, is_fixed)
    await run.deploy(app)
    await run.run_round(steps)


async def check_fixed_program(run: Deployments, case: Case, caplog: pytest.LogCaptureFixture) -> None:
    """Check that the fixed app starts, has the right results, and has no warning left at its next start."""
    await run.stop()
    old_results = await run.read_raw("out")
    caplog.clear()
    await run_program(run, case, is_fixed=True)
    findings = [(get_finding(record), record) for record in caplog.records if record.levelno >= logging.WARNING]
    assert [record.getMessage() for found, record in findings if not found or found.advice not in case.notices] == []
    results = await run.read_raw("out")
    assert set(old_results) <= set(results)
    new_values: list[Any] = [result[2] and orjson.loads(result[2]) for result in results if result not in old_results]
    assert sorted(new_values, key=repr) == sorted(case.results, key=repr)

    caplog.clear()
    app = make_app(**case.settings)
    case.program(app, True)
    await run.deploy(app)
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("case", WARNINGS, ids=name_case)
async def test_the_fix_of_a_warning_works(case: Case, caplog: pytest.LogCaptureFixture) -> None:
    assert isinstance(case.advice, Advice)
    run = Deployments()
    async with run:
        await run_earlier_version(run, case)
        await run_program(run, case, is_fixed=False)
        findings = filter(None, map(get_finding, caplog.records))
        warnings = [str(finding) for finding in findings if finding.advice is case.advice]
        assert warnings, caplog.text
        await run.stop()
        run.failures.clear()  # some advice is about records that fail
        if case.command is not None:
            await case.command(run, warnings[0])
        if case.advice.needs_reset and not case.skips_reset:
            assert "A reset deletes" in warnings[0]
            await run.reset()
        await check_fixed_program(run, case, caplog)


async def start_refused_program(run: Deployments, case: Case) -> KafkaError:
    """Run the earlier version, and return the error with which the changed one is refused."""
    assert isinstance(case.advice, str)
    await run_earlier_version(run, case)
    app = make_app()
    case.program(app, False)
    with pytest.raises(KafkaError, match=case.advice) as caught:
        await run.deploy(app, is_rolling=case.is_rolling)
    return caught.value


@pytest.mark.parametrize("case", REFUSALS, ids=name_case)
async def test_the_first_fix_of_a_refusal_works(case: Case, caplog: pytest.LogCaptureFixture) -> None:
    run = Deployments()
    async with run:
        refusal = await start_refused_program(run, case)
        if case.command is not None:
            await case.command(run, refusal.message)
        await check_fixed_program(run, case, caplog)


def iter_modules() -> Iterator[ModuleType]:
    for package in map(importlib.import_module, PACKAGES):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            yield importlib.import_module(module.name)


def iter_calls() -> Iterator[tuple[str, ast.Call]]:
    """Yield each call in the code of streams, with the path of its file."""
    for module in iter_modules():
        path = str(module.__file__)
        for node in ast.walk(ast.parse(Path(path).read_text())):
            if isinstance(node, ast.Call):
                yield path, node


async def test_each_refusal_has_a_case_and_ends_with_a_reset() -> None:
    places = {(path, call.lineno) for path, call in iter_calls() if ast.unparse(call.func) == "build_refusal"}
    assert places
    for case in REFUSALS:
        run = Deployments()
        async with run:
            refusal = await start_refused_program(run, case)
            assert "delete the state with `redbroker streams reset shop`" in refusal.message
            await run.reset()
            await run_program(run, case, is_fixed=False)
        places -= {(frame.filename, frame.lineno) for frame in traceback.extract_tb(refusal.__traceback__)}
    assert not places


def list_advice() -> dict[Advice, str]:
    """Return all advice of streams, with the names of the constants."""
    return {value: name for module in iter_modules() for name, value in vars(module).items() if type(value) is Advice}


def test_each_warning_with_a_fix_has_a_case() -> None:
    followed = {case.advice for case in WARNINGS}
    assert [name for advice, name in list_advice().items() if advice.fix and advice not in followed] == []


def test_each_fix_that_names_a_reset_says_what_it_costs() -> None:
    assert [name for advice, name in list_advice().items() if ("reset" in advice.fix) != advice.needs_reset] == []


def test_no_warning_names_a_fix_without_being_advice() -> None:
    warnings = [(path, ast.unparse(call)) for path, call in iter_calls() if ast.unparse(call.func) == "log.warning"]
    in_streams = [source for path, source in warnings if "streams" in Path(path).parts]
    assert in_streams
    assert [source for source in in_streams if "fix:" in source.lower()] == []


# --- correct programs ----------------------------------------------------------------------------------------------


def count_departures(*, has_join: bool, field: str = "from") -> RedBroker:
    app = make_app()
    departures = app.stream("flights")
    if has_join:
        departures = departures.join(app.table("planes"), lambda flight, plane: {**flight, "plane": plane}, how="left")
    departures.group_by(lambda flight: flight[field]).count(store="departures")
    return app


@pytest.mark.parametrize(("field", "warning_count"), [("from", 0), ("to", 1)])
async def test_a_join_that_is_added_gets_no_warning_but_a_changed_key_does(
    field: str, warning_count: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The flights are not in the order of their times. The planes are older than all of them, and never change."""
    records = list(islice(flights(), 200))
    planes_ms = records[0].time_ms - 1_000
    run = Deployments()
    async with run:
        versions = count_departures(has_join=False), count_departures(has_join=True, field=field)
        for app, half in zip(versions, (records[:100], records[100:]), strict=True):
            await run.deploy(app)
            async with run.backlog():
                for flight in half[::2]:
                    await app.send_bytes("planes", b"{}", key=flight.key, timestamp_ms=planes_ms)
                for flight in half:
                    await app.send_bytes("flights", flight.value, key=flight.key, timestamp_ms=flight.time_ms)
        counts = {airport: count async for airport, count in app.query("departures").items()}
    assert warning_count or counts == Counter(orjson.loads(flight.value)["from"] for flight in records)
    assert len(caplog.messages) == caplog.text.count("has another function") == warning_count
