"""Asks the voters and the copies for what the rules of `checks.py` need."""

import asyncio
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.inspection import REPLICA_TIMEOUT_S
from redbroker.engine.redis.queries import ask, describe_connection_error, read_info
from redbroker.engine.storage import parse_address
from redbroker.features.quorum.redis.checks import check_copies, check_nodes, check_voters

if TYPE_CHECKING:
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.redis.target import Access, Target
    from redbroker.features.quorum.rules.report import QuorumReport


async def inspect_voters(report: QuorumReport, target: Target) -> list[Finding]:
    """Check the voters in a report, and the copies of each shard."""
    names: list[str] = []
    for shard in report.state.shards:
        names += shard.copies
    clocks = await asyncio.gather(*(_read_clock(name, target.access) for name in names))
    clock_or_error_by_copy = dict(zip(names, clocks, strict=True))
    responding_voters = [report.state.voters[voter] for voter in report.voters if voter in report.state.voters]
    node_names = await asyncio.gather(*(_read_node_name(voter, target.seed_access) for voter in responding_voters))
    return [
        *check_voters(report),
        *check_nodes(node_names, voter_count=len(report.state.voters)),
        *check_copies(report.state, clock_or_error_by_copy),
    ]


async def _read_node_name(voter: str, access: Access) -> str:
    """Return the Kubernetes node of the voter `host:port`, or an empty string."""
    try:
        (node_name,) = await ask(parse_address(voter), access, ("NODE",), timeout_s=REPLICA_TIMEOUT_S)
    except OSError, KafkaError:
        return ""
    return bytes(node_name).decode()


async def _read_clock(name: str, access: Access) -> float | str:
    """Return how many seconds the clock of the copy `host:port` is ahead of this one, or why it does not respond."""
    try:
        info = await read_info(parse_address(name), access, "server", REPLICA_TIMEOUT_S)
    except (OSError, KafkaError) as error:
        return describe_connection_error(error)
    return int(info.get("server_time_usec", 0)) / 1_000_000 - time.time()
