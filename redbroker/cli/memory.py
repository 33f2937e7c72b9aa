"""`redbroker memory`: shows what fills the memory of Redis. `admin/reports/memory.py` describes the JSON form."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.admin.reports import catalog
from redbroker.cli.output import print_page, table
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, with_cluster
from redbroker.operations.wording import counted, format_size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.reports.memory import MemoryReport

ROWS_MAX = 30


def command(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show what fills the memory of Redis, the largest part first.

    The parts add up to the used_memory of all masters. It needs MEMORY USAGE and SCAN. Estimates have a ~. They come
    from about 20,000 keys, and are within 10 % if values have similar sizes. A few very large values, or very many keys
    with one hash tag, distort them; what is missed is "not assigned". With more than 5,000 keys, references of joins to
    rows that do not exist are not counted.
    """
    print_page(
        output, with_cluster(cluster_settings(storage), lambda cluster: cluster.load_report(catalog.MEMORY)), render
    )


def render(seen: MemoryReport) -> RenderableType:
    """The largest parts, and advice for their kinds."""
    from rich.console import Group as Lines

    from redbroker.admin.reports.memory import KINDS

    parts = seen["parts"][:ROWS_MAX]
    rest = seen["parts"][ROWS_MAX:]
    used = seen["used_bytes"]
    rows = [
        {
            "what": KINDS.get(each["kind"], [each["kind"]])[0],
            "name": " ".join(filter(None, (each["name"], each["store"]))),
            "memory": "~" * each["estimated"] + format_size(each["memory_bytes"]),
        }
        | ({"share": f"{each['memory_bytes'] / used:.0%}"} if used else {})
        for each in parts
    ]
    limit = f" of {format_size(seen['max_bytes'])}" if seen["max_bytes"] else ""
    lines: list[RenderableType] = [
        f"Redis uses {format_size(used)}{limit}" if used else "Only what your user may describe:"
    ]
    lines += ["", table(rows)] if rows else ["nothing"]
    if rest:
        lines.append(f"{counted(len(rest), 'smaller part')}: {format_size(sum(each['memory_bytes'] for each in rest))}")
    lines += ["", *["~ is an estimate from a sample."] * any(each["estimated"] for each in parts), *seen["notes"]]
    return Lines(*lines, *(": ".join(KINDS[kind]) for kind in KINDS if any(each["kind"] == kind for each in parts)))
