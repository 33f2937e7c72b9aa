"""`redbroker outbox list`: shows the events that wait."""

from typing import TYPE_CHECKING, Any

from redbroker.app.commands import TARGET, Argument
from redbroker.app.commands.outbox.shared import FORMAT, Output, Table
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls

if TYPE_CHECKING:
    from redbroker.features.outbox.database import Statements
    from redbroker.features.outbox.rows import Row

LIMIT = 50
LIMIT_MAX = 100_000
KEY_WIDTH_MAX = 60
ARGUMENTS = (TARGET, Argument("--limit", "N", f"Show at most so many events. Default: {LIMIT}.", int), FORMAT)


def command(target: str, limit: int | None, format: str | None) -> None:
    """Show the cluster of the outbox, and the events that wait: first those that have failed, with their errors."""
    from redbroker.features.outbox.ownership import load_owner
    from redbroker.features.outbox.relay_watch import READ_LIVING
    from redbroker.features.outbox.rows import count_rows, list_rows

    output = Output(format)
    row_limit = LIMIT if limit is None else limit
    if not 0 <= row_limit <= LIMIT_MAX:
        raise UsageError(f"--limit {limit} is wrong; fix: choose 0 to {LIMIT_MAX}")

    async def load(sql: Statements) -> tuple[list[str], dict[str, Any]]:
        owner = await load_owner(sql)
        has_relay = bool(await sql.run(READ_LIVING))
        waiting_count, failed_count = await count_rows(sql)
        rows = await list_rows(sql, row_limit)
        lines = [
            f"belongs to: {owner.cluster if owner else 'no cluster'}",
            f"relay in the last minute: {'yes' if has_relay else 'no'}",
            f"events: {waiting_count:,} waiting, {failed_count:,} of them after an error (a running app retries these)",
            *_format_rows(rows),
        ]
        if len(rows) < waiting_count:
            lines.append(f"{waiting_count - len(rows):,} more; raise --limit to see them")
        report = {
            "cluster_id": owner.cluster.id if owner else None,
            "has_relay": has_relay,
            "waiting": waiting_count,
            "failed": failed_count,
            "events": rows,
        }
        return lines, report

    output.print(*Table(target).run(load))


def _format_rows(rows: list[Row]) -> list[str]:
    """Return the lines of a table with these rows, after an empty line. Without rows, there are no lines."""
    if not rows:
        return []
    table = [["ID", "ROW", "TOPIC", "KEY", "AGE", "ERROR"]]
    for row in rows:
        cells = [
            row["id"],
            str(row["row"]),
            row["topic"],
            _format_key(row),
            f"{row['age_s']:,.0f} s",
            row["error"] or "",
        ]
        table.append([escape_controls(cell) for cell in cells])
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = [""]
    for cells in table:
        padded_cells = [cell.ljust(width) for cell, width in zip(cells, widths, strict=True)]
        lines.append("  ".join(padded_cells).rstrip())
    return lines


def _format_key(row: Row) -> str:
    """Return the key of a row, shortened if it is long. One that is not UTF-8 begins with `base64:`."""
    key = row["key"]
    if key is None:
        return "-"
    if isinstance(key, dict):
        key = f"base64:{key['base64']}"
    return key if len(key) <= KEY_WIDTH_MAX else f"{key[:KEY_WIDTH_MAX]}…"
