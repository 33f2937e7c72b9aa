"""Finds out which records a Redis has lost, and which losses `redbroker doctor` shows.

The logs are read from the server's own keys. So the checker does not depend on what RedBroker has noticed.
"""

from collections.abc import Callable
from typing import Any

from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header
from tests.support.any_release import open_engine
from tests.system.faults.drawn_service import VALUE
from tests.system.faults.history import History

Command = Callable[..., Any]
Entry = tuple[bytes, list[bytes]]
"""An entry of a log. It has an id, `EPOCH-LAST OFFSET`, and a batch in its only field."""


def read_logs(command: Command) -> dict[bytes, list[Entry]]:
    """Return the entries of all logs of a server, by key. Nothing may write to it until it is killed."""
    return {key: command("XRANGE", key, "-", "+") for key in sorted(command("KEYS", "*}:log"))}


def find_lost_records(command: Command, earlier_logs: dict[bytes, list[Entry]]) -> dict[str, dict[str, Any]]:
    """Return for each truncated partition the offset of the cut, and the offset and value of each lost record."""
    truncations = {}
    for key, entries in earlier_logs.items():
        if not entries:
            continue
        # What was appended since the restart has a newer epoch, and so a larger id.
        last_id, _ = entries[-1]
        newest_kept = command("XREVRANGE", key, last_id, "-", "COUNT", 1)
        cut_offset = parse_last_offset(newest_kept[0]) + 1 if newest_kept else compute_base_offset(entries[0])
        lost_entries = [entry for entry in entries if parse_last_offset(entry) >= cut_offset]
        if lost_entries:
            log = key.decode().partition("{")[2].partition("}")[0]
            truncations[log] = {"offset": cut_offset, "records": list_values(lost_entries)}
    return truncations


def parse_last_offset(entry: Entry) -> int:
    """Return the offset of the last record of an entry."""
    entry_id, _ = entry
    return int(entry_id.partition(b"-")[2])


def compute_base_offset(entry: Entry) -> int:
    """Return the offset of the first record of an entry."""
    _, (_, batch) = entry
    return parse_last_offset(entry) - read_header(batch).last_offset_delta


def list_values(entries: list[Entry]) -> list[tuple[int, str]]:
    """Return the offset and the value of each record of a service, without the markers of transactions."""
    values = []
    for entry in entries:
        _, (_, batch) = entry
        for offset, record in enumerate(iter_records(batch), compute_base_offset(entry)):
            if value := VALUE.search(record.value or b""):
                values.append((offset, value[0].decode()))
    return values


async def describe_stored_reports(url: str, history: History) -> None:
    """Write the losses that `redbroker doctor` shows to the history."""
    async with open_engine(Settings(storage_url=url)) as engine:
        losses = await engine.log.losses.read()
    for loss in losses:
        history.add("stored-report", "ok", log=f"{loss.topic}:{loss.partition}", offset=loss.offset, count=loss.records)
