"""Writes the results: a table on the terminal, and a JSON file."""

import json
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.markdown import Markdown
from rich.table import Table

from bench.growth.rows import ROWS, TIMES
from bench.measures import MEASURES

RESULTS = Path(__file__).with_name("results")
QUIET = 0.05  # above this share of CPU time for other work, print a warning
RATIOS = ("ratio", "to_kafka", "to_earlier")
MARKS = {True: "✓", False: "✗", None: ""}


def number(value: float, digits: int) -> str:
    """`268,431` or `0.21`."""
    return f"{value:,.{digits}f}"


def print_table(run: dict[str, Any], console: Console) -> None:
    """Print one row per measure and contender."""
    table = Table(title=f"RedBroker benchmarks, {run['mode']}, {run['rounds']} rounds, {run['machine']['cpu']}")
    for heading in ("measure", "target", "contender"):
        table.add_column(heading)
    for heading in (
        "median",
        "min … max",
        "× baseline",
        "× kafka",
        "× earlier",
        "",
        "CPU µs/record: client broker storage",
        "servers × kafka",
    ):
        table.add_column(heading, justify="right")
    for name, measure in run["measures"].items():
        if name in ROWS:
            continue
        digits = MEASURES[name].digits
        for row, (contender, found) in enumerate(measure["contenders"].items()):
            passes = found["passes"]
            cpu = found["cpu_us_per_record"]
            table.add_row(
                f"{measure['title']} ({measure['unit']})" if row == 0 else "",
                measure["target"] if row == 0 else "",
                contender,
                number(found["median"], digits),
                f"{number(found['min'], digits)} … {number(found['max'], digits)}",
                *("" if found[ratio] is None else f"{found[ratio]:.2f}" for ratio in RATIOS),
                MARKS[passes],
                " ".join(f"{cpu[role]:.2f}" for role in ("client", "broker", "storage") if role in cpu),
                "" if found["cpu_to_kafka"] is None else f"{found['cpu_to_kafka']:.2f}",
                style={True: "green", False: "red", None: ""}[passes],
                end_section=row == len(measure["contenders"]) - 1,
            )
    if table.row_count:
        console.print(table)
        console.print(f"{MARKS[False]}: its target is missed. Targets are aims, and do not fail a run.")
    if growth := growth_rows(run["measures"]):
        console.print(Markdown(growth_table(growth)))
    if run["others_cpu_share"] > QUIET:
        console.print(
            f"Other processes or virtual machines used {run['others_cpu_share']:.0%} of all cores, so the results are"
            " not exact. Ratios and CPU times are the most reliable.",
            style="yellow",
        )
    for name in run["slower"]:
        text = f"failed: {name} is clearly slower than with the earlier commit, in every round"
        console.print(text, style="red", markup=False, highlight=False)
    for failure in run["failures"]:
        text = f"failed: {failure['workload']} on {failure['contender']}: {failure['reason'].splitlines()[-1]}"
        console.print(text, style="red", markup=False, highlight=False)


def growth_rows(measures: dict[str, Any]) -> dict[str, Any]:
    """The results of the rows of growth that these measures have."""
    return {name: measures[name]["contenders"]["valkey"] for name in ROWS if name in measures}


def growth_table(results: dict[str, Any]) -> str:
    """The table of growth in Markdown. A row over its limit is marked."""
    lines = [
        "| size 1 → size 10 | operation | CPU time at size 1 | grows by | limit | why it must grow |",
        "|---|---|--:|--:|--:|---|",
    ]
    before = None
    for name, found in results.items():
        thing, row = ROWS[name]
        sizes = "" if thing is before else f"{thing.size:,} → {TIMES * thing.size:,} {thing.title}"
        factor = f"{found['median']:.1f}" if found["passes"] else f"**{found['median']:.1f} {MARKS[False]}**"
        cost = f"{found['cpu_us_per_record']['size 1'] / 1000:.2f} ms"
        lines.append(f"| {' | '.join([sizes, row.title, cost, factor, f'{row.limit:g}', row.why])} |")
        before = thing
    return "\n".join(lines)


def save(run: dict[str, Any], path: Path) -> None:
    """Write a results file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(run, indent=1, ensure_ascii=False) + "\n")
