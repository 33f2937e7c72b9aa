"""Asks each master whether it accepts writes. Nothing is written, and no right of an administrator is needed."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.engine.health.rejections import reason_of

if TYPE_CHECKING:
    from redbroker.engine.redis.pipeline import Pipeline

PROBE = "#!lua\nreturn 1"
"""Before Redis runs a script that may write, it checks everything that stops writes. The script itself does nothing."""


async def read_rejections(keys: Mapping[Pipeline, bytes], timeout_s: float | None, *, cluster: bool) -> dict[str, str]:
    """See `Storage.rejections`."""
    found = {}
    sent = {}
    for each, key in keys.items():
        if each.connection is None:
            found[str(each.address)] = reason_of(str(each.error))
            continue
        for command in (("EVAL", PROBE, 1, key), ("CLUSTER", "INFO"))[: 1 + cluster]:
            if reply := each.send_control(*command):
                sent[reply] = str(each.address)
    if sent:
        replied, _ = await asyncio.wait(sent, timeout=timeout_s)
        for reply, address in sent.items():
            if reply in replied and not found.get(address):
                text = reply.result()
                found[address] = reason_of(text.decode() if isinstance(text, bytes) else str(text))
    return {address: reason for address, reason in found.items() if reason}
