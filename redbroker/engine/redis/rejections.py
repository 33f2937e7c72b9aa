"""Asks each master whether it accepts writes. Nothing is written, and no permission of an administrator is needed."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.engine.health.rejections import parse_rejection_reason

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
            reasons[address] = parse_rejection_reason(str(pipeline.error))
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
