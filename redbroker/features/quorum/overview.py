"""What `redbroker cluster status` shows: the voters, and each copy as its server and its master report it now."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from redbroker.engine.redis.queries import ask, describe_connection_error
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_address, parse_info
from redbroker.features.quorum.admission import read_list_epoch
from redbroker.features.quorum.changes import newest_state, parse_voters_target
from redbroker.features.quorum.redis.discovery import read_report
from redbroker.features.quorum.rules.report import QuorumReport
from redbroker.features.quorum.rules.state import QuorumState, Shard

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

TIMEOUT_S = 1.0
REPLICA_LINE = re.compile(r"^slave\d+:ip=([^,]+),port=(\d+),state=online,offset=(\d+),lag=(\d+)", re.M)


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
    """Whether the copy has no data: it is new, or its disk was lost."""
    restored: bool = False
    """No master leads, and this copy has a newer copy list than the voters: its data are a backup of other voters."""


@dataclass(frozen=True, slots=True)
class Overview:
    """The voters, and the copies of each shard."""

    report: QuorumReport
    shards: tuple[tuple[Copy, ...], ...]


async def read_overview(settings: Settings, known_state: QuorumState | None = None) -> Overview:
    """Ask all voters and all copies. Without `known_state`, raises `StorageError` if no voter replies."""
    target = parse_voters_target(settings)
    state = known_state or await newest_state(settings)
    report = await read_report(state, target.seed_access, TIMEOUT_S)
    addresses = report.state.all_copies
    replies = await asyncio.gather(*(_read_info(address, target.access) for address in addresses))
    infos = dict(zip(addresses, replies, strict=True))
    shards = []
    for index, shard in enumerate(report.state.shards):
        copies = [_describe_copy(address, shard, infos) for address in shard.copies]
        has_working_master = any(copy.is_master and copy.in_sync for copy in copies)
        if not has_working_master:
            copies = await _mark_restored(copies, shard, index, settings)
        shards.append(tuple(copies))
    return Overview(report, tuple(shards))


async def _mark_restored(copies: list[Copy], shard: Shard, index: int, settings: Settings) -> list[Copy]:
    """Return the copies, with `restored` set for those whose copy list has a newer epoch than the voters know."""
    access = parse_voters_target(settings).access
    list_epochs = await asyncio.gather(*(read_list_epoch(copy.address, shard, access) for copy in copies))
    # Read the state after the lists. Otherwise the list of a master that was just elected would seem too new.
    state = await newest_state(settings)
    epoch = state.shards[index].epoch
    return [replace(copy, restored=list_epoch > epoch) for copy, list_epoch in zip(copies, list_epochs, strict=True)]


async def _read_info(copy: str, access: Access) -> bytes | str:
    """Return a server's INFO replication and keyspace as bytes, or a string that says why it does not reply."""
    commands = (("INFO", "replication"), ("INFO", "keyspace"))
    try:
        info = b"".join(await ask(parse_address(copy), access, *commands, timeout_s=TIMEOUT_S))
    except (OSError, StorageError) as error:
        return "loads its data" if str(error).startswith("LOADING") else describe_connection_error(error)
    return info


def _describe_copy(address: str, shard: Shard, infos: Mapping[str, bytes | str]) -> Copy:
    """Describe one copy of a shard. `infos` has the INFO of each server, or a string that says why there is none."""
    info = infos[address]
    is_master = address == shard.master
    in_sync = address in shard.in_sync
    if isinstance(info, str):
        return Copy(address, is_master, in_sync, state=info, replies=False)
    if not is_master:
        master_info = infos[shard.master]
        copy = _describe_replica(address, in_sync, info, master_info if isinstance(master_info, bytes) else b"")
    elif parse_info(info)["role"] == "master":
        copy = Copy(address, is_master=True, in_sync=in_sync, state="master")
    else:
        copy = Copy(address, is_master=True, in_sync=False, state="becomes the master")
    if b":keys=" not in info:  # INFO keyspace lists no database
        copy = replace(copy, empty=True, state=f"{copy.state}, and is empty")
    return copy


def _describe_replica(address: str, in_sync: bool, info: bytes, master_info: bytes) -> Copy:
    """Describe a replica by its own INFO and that of its master, which is empty if the master does not reply.

    It is shown as in sync only if the voters count it (`in_sync`), and the master lists it as connected.
    """
    fields = parse_info(info)
    end_offset = int(parse_info(master_info).get("master_repl_offset", 0))
    master_lines = master_info.decode(errors="replace").replace("\r", "")
    for host, port, acked_offset, lag_s in REPLICA_LINE.findall(master_lines):
        if f"{host}:{port}" == address and int(acked_offset):
            offset = max(int(acked_offset), int(fields.get("slave_repl_offset", 0)))
            lag_bytes = max(0, end_offset - offset)
            return Copy(
                address,
                is_master=False,
                in_sync=in_sync,
                state="in sync" if in_sync else "catches up",
                lag_bytes=lag_bytes,
                lag_s=float(lag_s) if lag_bytes else 0.0,
            )
    if fields.get("master_sync_in_progress") == "1":
        read_bytes = int(fields.get("master_sync_read_bytes", 0))
        total_bytes = int(fields.get("master_sync_total_bytes", 0))
        progress = f", {read_bytes / total_bytes:.0%}" if total_bytes else ""
        return Copy(address, is_master=False, in_sync=False, state=f"receives all data{progress}")
    return Copy(address, is_master=False, in_sync=False, state="is not connected to the master")
