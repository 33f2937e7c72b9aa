"""`redbroker memory`: shows what fills the memory of Redis. `admin/reports/memory.py` describes the JSON form."""

from typing import TYPE_CHECKING

from redbroker.admin.reports import catalog
from redbroker.admin.wording import format_size
from redbroker.base.units import format_count
from redbroker.cli.output import build_table, print_page
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, run_with_cluster

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.reports.memory import MemoryReport, MemoryRow

ROWS_MAX = 30


def command(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show what fills the memory of Redis, the largest part first.

    The parts add up to the used_memory of all masters. It needs MEMORY USAGE and SCAN. Estimates have a ~. They come
    from about 20,000 keys, and are within 10 % if values have similar sizes. A few very large values, or very many keys
    with one hash tag, distort them; what is missed is "not assigned". With more than 5,000 keys, references of joins to
    rows that do not exist are not counted.
    """
    settings = load_cluster_settings(storage)
    report = run_with_cluster(settings, lambda cluster: cluster.load_report(catalog.MEMORY))
    print_page(output, report, render)


def render(report: MemoryReport) -> RenderableType:
    """Return the page of `redbroker memory`: the largest parts, and advice for their kinds."""
    from rich.console import Group as Lines

    from redbroker.admin.reports.memory import KINDS

    largest_parts = report["parts"][:ROWS_MAX]
    smaller_parts = report["parts"][ROWS_MAX:]
    lines: list[RenderableType] = [_format_headline(report)]
    if largest_parts:
        rows = [_build_row(part, report["used_bytes"]) for part in largest_parts]
        lines += ["", build_table(rows)]
    else:
        lines.append("nothing")
    if smaller_parts:
        smaller_bytes = sum(part["memory_bytes"] for part in smaller_parts)
        lines.append(f"{format_count(len(smaller_parts), 'smaller part')}: {format_size(smaller_bytes)}")
    lines.append("")
    if any(part["estimated"] for part in largest_parts):
        lines.append("~ is an estimate from a sample.")
    lines += report["notes"]
    shown_kinds = {part["kind"] for part in largest_parts}
    lines += [f"{label}: {advice}" for kind, (label, advice) in KINDS.items() if kind in shown_kinds]
    return Lines(*lines)


def _format_headline(report: MemoryReport) -> str:
    """Return the memory that Redis uses, and its limit. A user who may not see the total gets a note instead."""
    if not report["used_bytes"]:
        return "Only what your user may describe:"
    headline = f"Redis uses {format_size(report['used_bytes'])}"
    if report["max_bytes"]:
        headline += f" of {format_size(report['max_bytes'])}"
    return headline


def _build_row(part: MemoryRow, used_bytes: int | None) -> dict[str, str]:
    """Return the table row for one part of the memory, such as a topic, with its share of `used_bytes` if known."""
    from redbroker.admin.reports.memory import KINDS

    label = part["kind"]  # stays as it is if a worker of a newer version reports an unknown kind
    if label in KINDS:
        label, _ = KINDS[label]
    names = [name for name in (part["name"], part["store"]) if name]
    size = format_size(part["memory_bytes"])
    row = {"what": label, "name": " ".join(names), "memory": f"~{size}" if part["estimated"] else size}
    if used_bytes:
        row["share"] = f"{part['memory_bytes'] / used_bytes:.0%}"
    return row
