"""Finds the masters that are known to lose data. A process that would write to them does not start.

A master is lossy if it may evict any key, or if it has no append-only file and has never had a replica. A setting that
a server does not show is no reason. Neither is the missing file of a managed service, which has its own ways to keep
data, and does not show them.

A failover uses up a replica, and Redis soon forgets that it had one. So the hash `MetaKeys.replicated` remembers it.
"""

import contextlib
from typing import TYPE_CHECKING, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.redis.inspection import inspect
from redbroker.engine.startup import LossyStorageError
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.topology import Master

ONLY_MASTER = "master"
"""The field of `MetaKeys.replicated` without a cluster. In a cluster, the fields are node ids."""


async def refuse_lossy_masters(engine: Engine) -> None:
    """Raise `LossyStorageError` if a master is lossy, and another `KafkaError` if Redis fails.

    Before a refusal, this checks the servers again: the engine may have been open for a while, and an operator may have
    fixed Redis meanwhile. It updates `engine.findings` then.
    """
    if not await _select_lossy(engine):
        return
    new_findings = await inspect(cast("RedisStorage", engine.storage), engine.settings, engine.durability)
    other_findings = [finding for finding in engine.findings if not finding.may_refuse_start]
    engine.findings = [finding for finding in new_findings if finding.may_refuse_start] + other_findings
    if lossy_findings := await _select_lossy(engine):
        raise LossyStorageError(ErrorCode.POLICY_VIOLATION, _describe_refusal(lossy_findings))


def _describe_refusal(findings: list[Finding]) -> str:
    """Return the message for lossy masters. It has all findings of the first one, and the addresses of the others."""
    first_master, *other_masters = dict.fromkeys(finding.server for finding in findings)
    sentences = ["RedBroker does not write to a Redis that is known to lose data."]
    sentences += [f"{finding}." for finding in findings if finding.server == first_master]
    if other_masters:
        sentences.append(f"Also fix {', '.join(other_masters)}: `redbroker doctor` shows how.")
    sentences.append("If the data may be lost, set storage_disposable=true (REDBROKER_STORAGE_DISPOSABLE=true).")
    return " ".join(sentences)


async def _select_lossy(engine: Engine) -> list[Finding]:
    """Return those of `engine.findings` that make a master lossy, and remember which masters have a replica."""
    storage = cast("RedisStorage", engine.storage)
    masters_by_address = {str(master.address): master for master in storage.topology.masters}
    is_managed = storage.config_access.is_managed or storage.service is not None
    lossy_findings = []
    for finding in engine.findings:
        master = masters_by_address.get(finding.server)
        if master is None or not finding.may_refuse_start:
            continue
        if finding.kind == "evicts_any_key" or not (is_managed or await _has_had_replica(engine, storage, master)):
            lossy_findings.append(finding)
    return lossy_findings


async def _has_had_replica(engine: Engine, storage: RedisStorage, master: Master) -> bool:
    """Return whether a master has a replica, or may have had one. If Redis shows that now, store it for later."""
    key = MetaKeys(engine.settings.key_prefix).replicated
    node_ids = master.node_ids if storage.cluster else (ONLY_MASTER,)
    if await _shows_replica(engine, storage, master):
        fields_and_values = [word for node_id in node_ids for word in (node_id, "1")]
        with contextlib.suppress(KafkaError):  # a Redis that rejects writes now must not stop the start
            await storage.call(key, "HSET", key, *fields_and_values, fail_fast=True)
        return True
    if engine.settings.replicas:  # not stored, because the setting may be a mistake
        return True
    return await storage.call(key, "HGET", key, node_ids[0]) is not None


async def _shows_replica(engine: Engine, storage: RedisStorage, master: Master) -> bool:
    """Return whether a master has a replica, misses one, or was a replica itself until a failover."""
    first_slot, _ = master.ranges[0]
    has_counted_replica = engine.settings.replicas is None and engine.durability.replicas(first_slot) > 0
    if master.replicas or has_counted_replica:
        return True
    info = parse_info(await storage.call_slot(first_slot, "INFO", "replication"))
    former_master_id = info.get("master_replid2", "")
    return former_master_id.strip("0") != ""
