"""Asks each master whether it accepts writes. Nothing is written, and no permission of an administrator is needed."""

import asyncio
import re
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from redbroker.engine.health.rejections import parse_rejection_reason
from redbroker.engine.redis.connection_errors import NoMaster
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine.redis.command import ControlCommand
    from redbroker.engine.redis.pipeline import Pipeline
    from redbroker.engine.storage import Argument

WRITE_PROBE = "#!lua\nreturn 1"
"""Before Redis runs a script that may write, it checks everything that stops writes. The script itself does nothing."""


async def read_rejections(keys: Mapping[Pipeline, bytes], timeout_s: float | None, *, cluster: bool) -> dict[str, str]:
    """Return why masters reject all writes, by address: a key of `REJECTIONS`.

    `keys` has a key of each master. A master is omitted if it accepts writes, or does not reply in time. For one
    without a connection, its last connection error decides.
    """
    reasons = {}
    address_by_call: dict[ControlCommand, str] = {}
    for pipeline, key in keys.items():
        address = str(pipeline.address)
        if pipeline.connection is None:
            is_replica = isinstance(pipeline.error, NoMaster)
            reasons[address] = "replica" if is_replica else parse_rejection_reason(str(pipeline.error))
            continue
        commands: list[tuple[Argument, ...]] = [("EVAL", WRITE_PROBE, 1, key)]
        if cluster:
            commands.append(("CLUSTER", "INFO"))
        for command in commands:
            if call := pipeline.send_control(*command):
                address_by_call[call] = address
    if address_by_call:
        done, _ = await asyncio.wait(address_by_call, timeout=timeout_s)
        for call, address in address_by_call.items():
            if call in done and not reasons.get(address):
                reply = call.result()
                reasons[address] = parse_rejection_reason(reply.decode() if isinstance(reply, bytes) else str(reply))
    return {address: reason for address, reason in reasons.items() if reason}


async def read_stalled_slots(pipelines: Collection[Pipeline], wait_s: float) -> dict[int, str]:
    """Return the slots that stay open for `wait_s` while their master moves no key, each with that master's address.

    This waits only if a slot is open. A master that does not reply within `wait_s`, or forbids the request, has none.
    """
    slot_sets = await asyncio.gather(*(_watch_open_slots(pipeline, wait_s) for pipeline in pipelines))
    sources: dict[int, str] = {}
    for pipeline, slots in zip(pipelines, slot_sets, strict=True):
        sources |= dict.fromkeys(slots, str(pipeline.address))
    return sources


async def _watch_open_slots(pipeline: Pipeline, wait_s: float) -> set[int]:
    """Return the slots whose move away from this master has stalled.

    Such a slot is marked as migrating both before and after `wait_s`, and no MIGRATE has succeeded in between. A
    command that fails or times out counts as an empty reply.
    """

    async def ask(*command: Argument) -> bytes:
        call = pipeline.send_control(*command)
        if call is None:
            return b""
        await asyncio.wait([call], timeout=wait_s)
        reply = call.result() if call.done() else None
        return reply if isinstance(reply, bytes) else b""

    earlier_slots = _parse_leaving_slots(await ask("CLUSTER", "NODES"))
    if not earlier_slots:
        return set()
    earlier_count = count_migrate_calls(parse_info(await ask("INFO", "commandstats")))
    await asyncio.sleep(wait_s)
    nodes, statistics = await asyncio.gather(ask("CLUSTER", "NODES"), ask("INFO", "commandstats"))
    if count_migrate_calls(parse_info(statistics)) != earlier_count:
        return set()
    return earlier_slots & _parse_leaving_slots(nodes)


def _parse_leaving_slots(nodes: bytes) -> set[int]:
    """Return the slots that a server migrates and still owns, from its reply to CLUSTER NODES."""
    own_line = next((line for line in nodes.splitlines() if b"myself" in line), b"")
    spans = [field.split(b"-") for field in own_line.split()[8:] if not field.startswith(b"[")]
    slots = map(int, re.findall(rb"\[(\d+)->-", own_line))
    return {slot for slot in slots if any(int(span[0]) <= slot <= int(span[-1]) for span in spans)}


def count_migrate_calls(info: Mapping[str, str]) -> int:
    """Return how often MIGRATE has succeeded on a server, from its INFO commandstats."""
    counts = dict(re.findall(r"(\w+)=(\d+)", info.get("cmdstat_migrate", "")))
    return int(counts.get("calls", 0)) - int(counts.get("failed_calls", 0))
