"""What `redbroker doctor` finds: risks in the settings of Redis and of the workers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.redis.checks import Finding
from redbroker.engine.redis.exposure import check_exposure
from redbroker.engine.redis.inspection import check_memory, check_quorum, inspect
from redbroker.engine.redis.permissions import check_permissions
from redbroker.engine.storage_url import storage_name
from redbroker.operations.doctor.exposure import RENEW, check_workers, ending_certificates
from redbroker.operations.doctor.tier_findings import check_tier
from redbroker.operations.rules import check_rules

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.settings.config import Settings

__all__ = ["STOPS_ALL", "Finding", "alike", "examine", "rule_of"]

STOPS_ALL = "no worker, app or command can start"
"""What it costs if the storage cannot be opened."""


async def examine(settings: Settings, *, uses_bucket: bool = True) -> tuple[dict[str, Any], list[Finding]]:
    """Facts about the storage, and the findings, risks first. `uses_bucket`: test the bucket of tiered topics, too.

    If the engine cannot open the storage, its servers are checked anyway: their settings are often the cause.
    """

    settings = settings.model_copy(update={"strict": False})  # strict stops at the first risk
    facts: dict[str, Any] = {"storage": storage_name(settings.storage_url)}
    try:
        async with Engine.open(settings) as engine:
            storage = engine.storage
            durability = engine.durability
            facts |= {
                "masters": list(storage.slots()),
                "replicas": durability.replicas_min,
                "replicas_known_from": durability.source,
                "acks_all": rule_of(durability),
                "copies_for_acks_all": durability.copies_default,
                "copies_by_master": {at: durability.copies(None, slot) for at, slot in storage.slots().items()},
                "workers": [str(worker) for worker in engine.workers.live()],
                "topics": len(engine.topics.all()),
                "cluster_id": engine.cluster_id,
            }
            own = await engine.own_rules.read()
            memory = await check_memory(storage, engine.settings, engine.pressure.evictable)
            found = [*engine.findings, *memory, *check_rules(engine, own)]
            found += await check_permissions(storage, settings, thorough=True)
            found += await check_exposure(storage, settings)
            found += [*await check_quorum(storage), *check_workers(engine.workers.live())]
            found += [
                Finding(
                    "note",
                    address,
                    "this worker has ended, but was not stopped",
                    "clients use the others, if there are any",
                    "read the end of its log, and start it again; if it is not needed:"
                    f" redbroker doctor --forget-worker {address}",
                )
                for address in await engine.workers.missing()
            ]
            found += [
                Finding(
                    "note",
                    address,
                    f"the TLS certificate of this worker {when}",
                    "clients cannot connect after its end",
                    RENEW,
                )
                for address, when in ending_certificates(engine.workers.certificates()).items()
            ]
            bucket, about_tier = await check_tier(engine, uses_bucket=uses_bucket)
            facts |= {"bucket": bucket} if bucket else {}
            found += about_tier
    except KafkaError as failure:
        async with Engine.connect(settings) as storage:
            facts["masters"] = list(storage.slots())
            with contextlib.suppress(KafkaError):
                await check_permissions(storage, settings)  # finds out which advice the server allows
            found = [*await inspect(storage, settings), *await check_memory(storage, settings, {})]
            found += [*await check_exposure(storage, settings), *await check_quorum(storage)]
        sentence, _, fix = failure.message.partition("; fix: ")
        found.insert(0, Finding("risk", facts["storage"], sentence, STOPS_ALL, fix))
    return facts, sorted(found, key=lambda finding: finding.level != "risk")


def alike(findings: Iterable[Finding]) -> list[tuple[Finding, list[str]]]:
    """Each finding once, with all servers that it is about."""
    servers: dict[Finding, list[str]] = {}
    for each in findings:
        servers.setdefault(replace(each, server=""), []).append(each.server)
    return list(servers.items())


def rule_of(durability: Durability) -> str:
    """Which copies acks=all waits for, and what happens if one is missing."""
    copies = durability.replication_factor
    if durability.source == "voters":
        least = durability.copies_default
        spare = f": writes continue if {copies - least} of {copies} copies fail" if copies > least else ""
        return f"waits for all copies in sync, at least {least}{spare}"
    if not durability.waits_for_all or copies == 1:
        return f"waits for {durability}{durability.choice()}"
    return (
        f"waits for all copies{durability.choice()}. With voters, they continue without this risk (redbroker cluster);"
        " managed Redis does not allow voters"
    )
