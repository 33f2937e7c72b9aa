"""What `redbroker doctor` finds about tiered topics: their bucket, and topics and workers that do not use it well."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.over_redis import OverRedis
from redbroker.admin.topics import bounds_of
from redbroker.base.errors import KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.features import TIER
from redbroker.engine.redis.checks import Finding
from redbroker.engine.tier.bucket import Bucket
from redbroker.engine.tier.failures import read_tier
from redbroker.engine.tier.owner import ONLY_READ, Owner
from redbroker.engine.tier.stats import FAILURES
from redbroker.engine.tier.status import overdue, tier_status
from redbroker.operations.wording import age, counted, size

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.tier.stats import Failure

LATE_S = 300
"""As in the alert TierBehind."""


async def check_tier(engine: Engine, *, uses_bucket: bool = True) -> tuple[str, list[Finding]]:
    """The URL of the bucket, or an empty string if the cluster has none, and what is wrong with it."""
    stored, failures = await read_tier(engine.storage, MetaKeys(engine.settings.key_prefix))
    url = stored or engine.settings.tier_url or ""
    topics = sorted((topic for topic in engine.topics.all().values() if topic.tiered), key=lambda topic: topic.name)
    if failures and not engine.settings.tier_url:  # this process may have no credentials, and workers know more
        uses_bucket = False
    found = await check_bucket(engine, url) if url and uses_bucket else []
    found += check_failures(engine, failures)
    if topics:
        found += [*check_access(engine), *check_local_retention(topics), *await check_copies(engine, topics)]
    return url, found


async def check_bucket(engine: Engine, url: str) -> list[Finding]:
    """Write, read and delete an object, and check that this cluster owns the bucket."""
    loses = "new records are not copied, so Redis fills up"
    try:
        bucket = Bucket(url)
        keeps_versions = await bucket.check()
        owner = Owner(engine.storage, MetaKeys(engine.settings.key_prefix), bucket, engine.cluster_id)
        if (owned := await owner.compare()) != 1:
            sentence, fix = owner.reason(owned)
            return [
                Finding(
                    "note" if owned == ONLY_READ else "risk",
                    "bucket",
                    sentence.rstrip("."),
                    loses,
                    fix.removeprefix("fix: "),
                )
            ]
    except KafkaError as error:
        sentence, _, fix = error.message.partition(". fix: ")
        if engine.settings.tier_url:  # this process has the environment of a worker
            return [Finding("risk", "bucket", sentence, f"{loses}, and older ones cannot be read", fix)]
        return [
            Finding(
                "note",
                "bucket",
                sentence,
                f"if workers have the same problem: {loses}",
                f"run this command with the environment of a worker{fix and f', or {fix}'}",
            )
        ]
    if not keeps_versions:
        return []
    return [
        Finding(
            "note",
            "bucket",
            "it keeps old versions of objects",
            "you pay for records that are deleted",
            "add a lifecycle rule that deletes noncurrent versions after some days",
        )
    ]


def check_failures(engine: Engine, failures: Mapping[int, Failure]) -> Iterable[Finding]:
    """Report the errors of workers: they can have other credentials than this process."""
    workers = {worker.node_id: f"worker {worker}" for worker in engine.workers.live()}
    for node_id, each in failures.items():
        sentence, _, fix = each.reason.partition("fix: ")
        loses = f"{FAILURES.get(each.what, each.what)} in the last minutes"
        yield Finding("risk", workers.get(node_id, f"node {node_id}"), sentence.rstrip(" .;"), loses, fix)


def check_access(engine: Engine) -> Iterable[Finding]:
    """Find workers that have started without the bucket."""
    for worker in engine.workers.live():
        if not dict(worker.features).get(TIER):
            yield Finding(
                "risk",
                f"worker {worker}",
                "it does not use the bucket",
                "it copies no records, so Redis fills up, and consumers cannot read older ones from it",
                "restart it with this version and the setting tier_url",
            )


def check_local_retention(topics: Iterable[Topic]) -> Iterable[Finding]:
    """Find topics whose records stay in Redis as long as in the bucket."""
    names = [
        topic.name
        for topic in topics
        if topic.copying
        and (topic.local_retention_ms, topic.local_retention_bytes) == (topic.retention_ms, topic.retention_bytes)
    ]
    if names:
        more = f" and {len(names) - 1} more" if names[1:] else ""
        yield Finding(
            "note",
            f"topic {names[0]}{more}",
            "Redis keeps all records that the bucket has",
            "tiered storage saves no memory",
            f"redbroker topic config {names[0]} --set local.retention.ms=4h",
        )


async def check_copies(engine: Engine, topics: Iterable[Topic]) -> list[Finding]:
    """Find topics whose records should be in the bucket already."""
    found = []
    for topic in topics:
        await bounds_of(OverRedis(engine), topic)  # opens logs that were never used
        wanted = [(topic, number) for number in range(topic.partitions)]
        states = await tier_status(engine.storage, engine.settings, wanted)
        late = [overdue(state, topic, engine.settings) for state in states if not isinstance(state, KafkaError)]
        if (longest_s := max((each.seconds for each in late), default=0)) > LATE_S:
            behind = f"{size(sum(each.nbytes for each in late))} of {counted(topic.partitions, 'partition')}"
            found.append(
                Finding(
                    "risk",
                    f"topic {topic.name}",
                    f"{behind} should be in the bucket for {age(longest_s)}",
                    "Redis keeps these records and fills up",
                    "redbroker tier status shows the last errors",
                )
            )
    return found
