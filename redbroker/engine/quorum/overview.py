"""What `redbroker cluster status` shows: the voters, and each copy as its server and its master report it now."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from redbroker.engine.quorum.admission import list_epoch
from redbroker.engine.quorum.changes import newest_state, target_of
from redbroker.engine.redis.discovery import ask, read_report, reason
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_info, read_address
from redbroker.machines.quorum.report import QuorumReport
from redbroker.machines.quorum.state import Shard

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

TIMEOUT_S = 1.0
CLIENT = re.compile(r"^slave\d+:ip=([^,]+),port=(\d+),state=online,offset=(\d+),lag=(\d+)", re.M)


@dataclass(frozen=True, slots=True)
class Copy:
    """One copy of a shard."""

    address: str
    is_master: bool
    in_sync: bool
    """The voters count it, and it is connected."""
    state: str
    """What it does now, or why it does not reply."""
    replies: bool = True
    lag_bytes: int | None = None
    """How much of the master's stream it lacks; None for a master, and for a copy that does not follow it."""
    lag_s: float | None = None
    """The time since it has last acknowledged something; 0 if it lacks nothing."""
    empty: bool = False
    """It has no data: it is new, or its disk was lost."""
    restored: bool = False
    """No master leads, and this copy has a newer copy list than the voters: its data are a backup of other voters."""


@dataclass(frozen=True, slots=True)
class Overview:
    """The voters, and the copies of each shard."""

    report: QuorumReport
    shards: tuple[tuple[Copy, ...], ...]


async def overview(settings: Settings) -> Overview:
    """Ask all voters and all copies. Raises `StorageError` if no voter replies."""
    target = target_of(settings)
    report = await read_report(await newest_state(settings), target.seed_access, TIMEOUT_S)
    copies = [copy for shard in report.state.shards for copy in shard.copies]
    infos = dict(zip(copies, await asyncio.gather(*(_info(copy, target.access) for copy in copies)), strict=True))
    shards = []
    for index, shard in enumerate(report.state.shards):
        master = infos[shard.master]
        found = []
        for copy in shard.copies:
            in_sync = copy in shard.in_sync
            info = infos[copy]
            if isinstance(info, str):
                found.append(Copy(copy, copy == shard.master, in_sync, info, replies=False))
            elif copy == shard.master:
                right = parse_info(info)["role"] == "master"
                found.append(Copy(copy, True, in_sync and right, "master" if right else "becomes the master"))
            else:
                found.append(_replica(copy, in_sync, info, b"" if isinstance(master, str) else master))
            if not isinstance(info, str) and b":keys=" not in info:
                found[-1] = replace(found[-1], empty=True, state=f"{found[-1].state}, and is empty")
        if not any(copy.is_master and copy.in_sync for copy in found):
            found = await _mark_restored(found, shard, index, settings)
        shards.append(tuple(found))
    return Overview(report, tuple(shards))


async def _mark_restored(copies: list[Copy], shard: Shard, index: int, settings: Settings) -> list[Copy]:
    access = target_of(settings).access
    lists = await asyncio.gather(*(list_epoch(copy.address, shard, access) for copy in copies))
    epoch = (await newest_state(settings)).shards[index].epoch  # read last: a master may just have been elected
    return [replace(copy, restored=found > epoch) for copy, found in zip(copies, lists, strict=True)]


async def _info(copy: str, access: Access) -> bytes | str:
    """INFO replication and keyspace, or why there is none."""
    asked = (("INFO", "replication"), ("INFO", "keyspace"))
    try:
        info = b"".join(await ask(read_address(copy), access, *asked, timeout_s=TIMEOUT_S))
    except (OSError, StorageError) as error:
        return "loads its data" if str(error).startswith("LOADING") else reason(error)
    return info


def _replica(copy: str, in_sync: bool, info: bytes, master: bytes) -> Copy:
    fields = parse_info(info)
    end = int(parse_info(master).get("master_repl_offset", 0))
    for host, port, offset, lag_s in CLIENT.findall(master.decode(errors="replace").replace("\r", "")):
        if f"{host}:{port}" == copy and int(offset):
            lag = max(0, end - max(int(offset), int(fields.get("slave_repl_offset", 0))))
            return Copy(copy, False, in_sync, "in sync" if in_sync else "catches up", True, lag, float(lag and lag_s))
    if fields.get("master_sync_in_progress") == "1":
        read, total = (int(fields.get(f"master_sync_{name}_bytes", 0)) for name in ("read", "total"))
        share = f", {read / total:.0%}" if total else ""
        return Copy(copy, False, False, f"receives all data{share}")
    return Copy(copy, False, False, "is not connected to the master")
