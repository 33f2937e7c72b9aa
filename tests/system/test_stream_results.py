"""Drawn stream applications give the results of their queries. The referee is in `tests/features/streams/results`."""

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.features.streams.results.drawing import SHAPES, draw_program
from tests.features.streams.results.memory import create_app, run_in_memory
from tests.features.streams.results.model import evaluate
from tests.features.streams.results.operations import Windows
from tests.features.streams.results.program import Program, Record, Step
from tests.features.streams.results.rules import Scope
from tests.features.streams.results.script import write_script
from tests.features.streams.results.shrinking import shrink
from tests.features.streams.results.verdict import find_warned_steps
from tests.support.repetitions import in_long, in_real_time, long_seeds

ROOT = Path(__file__).parents[2]
QUICK_SEEDS = (7, 23, 6, 8, 12, 13, 26, 28, 35, 42, 60, 87, 90, 95, 156, 174, 364, 401)
"""Together, their programs have all shapes. The first ones also run in the slower modes."""
PROCESSES_NEED_TIME = "real processes must finish within the referee's patience"


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    ("mode", "seeds"),
    [
        ("single", QUICK_SEEDS[:3]),
        ("backlog", QUICK_SEEDS),
        ("live", QUICK_SEEDS[:3]),
        ("faults", QUICK_SEEDS[:2]),
        ("broken-backlog", QUICK_SEEDS),
        ("broken-faults", QUICK_SEEDS[:2]),
        *in_long(
            ("single", long_seeds(0, 125)),
            ("backlog", long_seeds(0, 250)),
            ("live", long_seeds(0, 125)),
            ("faults", long_seeds(0, 75)),
            ("faults-live", long_seeds(0, 25)),
            ("broken-backlog", long_seeds(0, 75)),
            ("broken-live", long_seeds(0, 25)),
            ("broken-faults", long_seeds(0, 25)),
        ),
        in_real_time(PROCESSES_NEED_TIME, "redis", long_seeds(0, 23)),
        in_real_time(PROCESSES_NEED_TIME, "redis-live", long_seeds(0, 15)),
    ],
)
def test_drawn_programs_give_the_results_of_their_queries(mode: str, seeds: Iterable[int]) -> None:
    arguments = ["--modes", mode, "--seeds", ",".join(map(str, seeds)), "--shrink"]
    command = [sys.executable, "-m", "tests.features.streams.results", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    print(ended.stdout, ended.stderr)
    assert ended.returncode == 0


def test_the_quick_programs_have_all_shapes_and_features() -> None:
    """If this fails, the way of drawing has changed. Choose other seeds: `--with SHAPE` finds them."""
    programs = [draw_program(seed) for seed in QUICK_SEEDS]
    relations = [relation for program in programs for relation in evaluate(program).values()]
    assert {relation.shape for relation in relations} == set(SHAPES)
    assert any(relation.late_rows for relation in relations)
    assert any(program.has_idle for program in programs)
    assert any(program.disorder_ms for program in programs)
    assert any(program.has_value_times for program in programs)


def make_program(records: Iterable[Record]) -> Program:
    """Return a program that filters its stream, and also counts it per second."""
    window_options = {"factor": 3, "windows": Windows("tumbling", 1_000), "fold": "count", "is_final": True}
    steps = (
        Step("n0", "stream", (), {"topic": "a"}),
        Step("n1", "filter_stream", ("n0",), {"factor": 5, "is_branch": False}),
        Step("n2", "window", ("n0",), window_options),
        Step("n3", "unwindow", ("n2",), {}),
    )
    return Program(seed=0, steps=steps, records=tuple(records), partitions=1, has_idle=False, settings={})


@pytest.mark.slow
def test_a_wrong_result_is_found_and_printed_as_the_smallest_program(monkeypatch: pytest.MonkeyPatch) -> None:
    times_ms = [1_000, 2_000, 5_000, 3_500, 6_000, 7_000]
    program = make_program(Record("a", "k0", value=1, ms=time_ms) for time_ms in times_ms)
    assert not run_in_memory(program, "backlog").wrong

    monkeypatch.setattr(Scope, "grace_ms", 0)  # the app now drops a record that the model counts
    smallest = shrink(program, lambda smaller: bool(run_in_memory(smaller, "backlog").wrong))
    assert [step.kind for step in smallest.steps] == ["stream", "window"]
    assert [record.ms for record in smallest.records] == [5_000, 3_500]
    assert run_in_memory(smallest, "backlog").wrong == [
        "read_stream(\"n2\") lacks 1 of 2 rows [('k3@3000/4000', 1)], and has 0 others []",
        "1 records are counted as late, instead of 0",
    ]
    with pytest.raises(AssertionError, match="k3@5000/6000"):
        exec(write_script(smallest, "backlog"), {})
    monkeypatch.undo()
    exec(write_script(smallest, "backlog"), {})


def test_a_warning_excuses_only_what_it_names_and_what_is_behind_that() -> None:
    program = make_program([Record("a", "k0", value=1, ms=1_000)])
    [internal_topic] = create_app(program).topology.internal
    assert find_warned_steps(program, [f"The records of {internal_topic} can be late."]) == {"n2", "n3"}
    assert find_warned_steps(program, ["The topic a has a problem."]) == set()
