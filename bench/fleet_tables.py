"""The tables about services in docs/internals/large-clusters.md, from the results of `workloads/fleet.py`."""

from typing import Any

from bench.measures import FLEET, FLEET_COMPARISONS, FLEET_COSTS, FLEET_ROWS, FLEET_SIZES
from bench.report import number

PROCESSES = {"elected": 1, "sender": 249, "pod": 250}
"""What the costs at the large size are multiplied by."""


def format_fleet_tables(runs: list[dict[str, Any]]) -> str:
    """Return the tables of the last run that has all rows, or an empty string."""
    names = {measure.name for measure in FLEET}
    whole_runs = [run for run in runs if run["measures"].keys() >= names]
    if not whole_runs:
        return ""
    values = {name: whole_runs[-1]["measures"][name]["contenders"]["valkey"]["median"] for name in names}

    lines = ["| multiplied | 500 idle processes |", "|---|--:|"]
    for cost, title in FLEET_COSTS.items():
        total = sum(count * values[f"fleet_large_{kind}_{cost}"] for kind, count in PROCESSES.items())
        lines.append(f"| {title} | {float(f'{total:.2g}'):,.0f} |")

    lines += ["", f"| measured | {' | '.join(FLEET_SIZES)} |", "|---|--:|--:|"]
    for row in FLEET_ROWS:
        cells = [number(values[f"fleet_{size}_{row.name}"], row.digits) for size in FLEET_SIZES]
        lines.append(f"| {row.title}: {row.unit} | {' | '.join(cells)} |")

    lines += ["", "| measured | one service |", "|---|--:|"]
    for row in FLEET_COMPARISONS:
        lines.append(f"| {row.title}: {row.unit} | {number(values[row.name], row.digits)} |")
    return "\n".join(lines)
