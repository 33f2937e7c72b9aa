"""Names what fills a Redis that is nearly full. Measuring takes a while, so scrapes and pages do without it."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.memory import KINDS, measure_memory
from redbroker.admin.reports.problems.storage_state import try_within
from redbroker.admin.wording import format_size

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.admin.reports.problem_rows import Problem
    from redbroker.engine import Engine

MEASURE_S = 10.0
NAMED_SHARE = 0.2
"""Beside the largest part, those with this share of the used memory are named."""


def is_about_memory(problem: Problem) -> bool:
    """Return whether a problem says that a master is full, or fills up."""
    if problem["kind"] == "redis_rejects_writes":
        return problem.get("rejects") == "memory"
    return problem["kind"] == "memory_high"


async def name_largest_parts(engine: Engine, extensions: ReportExtensions, problems: Sequence[Problem]) -> None:
    """Begin the remedy of each problem about memory with what uses the most, if that can be measured."""
    memory_problems = [problem for problem in problems if is_about_memory(problem)]
    if not memory_problems:
        return
    report = await try_within(MEASURE_S, measure_memory(engine, extensions, ReportRequest()))
    if report is None or not report["used_bytes"]:
        return
    sentences: list[str] = []
    for part in report["parts"]:
        share = part["memory_bytes"] / report["used_bytes"]
        if sentences and share < NAMED_SHARE:
            break
        label, advice = KINDS[part["kind"]]
        if part["name"]:
            label += f" of {part['name']}"
        sentences.append(f"{share:.0%} of the used memory ({format_size(part['memory_bytes'])}): {label}. {advice}")
    for problem in memory_problems:
        problem["remedy"] = " ".join([*sentences, problem["remedy"]])
