"""What `redbroker doctor` finds about tiered topics: their bucket, and topics and workers that do not use it well."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.wording import format_duration, format_size
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.units import format_count
from redbroker.engine.health.findings import Finding
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.features import TIER
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.failures import load_url_and_failures
from redbroker.features.tier.owner import ONLY_READ, Owner
from redbroker.features.tier.stats import FAILURES
from redbroker.features.tier.status import compute_overdue, load_tier_status

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.tier.stats import Failure

OVERDUE_S_MAX = 300
"""For so long, records may be overdue for the bucket, as in the alert TierBehind."""
IS_OWNER = 1
"""The result of `Owner.compare` if this cluster owns the bucket."""
NOT_COPIED = "new records are not copied, so Redis fills up"


async def check_tier(engine: Engine, *, uses_bucket: bool = True) -> tuple[str, list[Finding]]:
    """Check tiered storage. Return the URL of the bucket, which is empty if the cluster has none, and the findings.

    With `uses_bucket`, the bucket itself is tested, too.
    """
    stored_url, failures = await load_url_and_failures(engine.storage, MetaKeys(engine.settings.key_prefix))
    url = stored_url or engine.settings.tier_url or ""
    topics = [topic for topic in engine.topics.all().values() if topic.tiered]
    topics.sort(key=lambda topic: topic.name)
    # Without tier_url, this process may lack the credentials for the bucket. If workers have reported failures, those
    # say more than a test from here.
    if failures and not engine.settings.tier_url:
        uses_bucket = False
    findings = []
    if url and uses_bucket:
        findings += await check_bucket(engine, url)
    findings += check_failures(engine, failures)
    if topics:
        findings += check_access(engine)
        findings += check_local_retention(topics)
        findings += await check_copies(engine, topics)
    return url, findings


async def check_bucket(engine: Engine, url: str) -> list[Finding]:
    """Write, read and delete an object, and check that this cluster owns the bucket. Return at most one finding."""
    try:
        bucket = Bucket(url)
        keeps_versions = await bucket.check()
        owner = Owner(engine.storage, MetaKeys(engine.settings.key_prefix), bucket, engine.cluster_id)
        ownership = await owner.compare()
    except KafkaError as error:
        return [_describe_bucket_error(error, has_worker_environment=bool(engine.settings.tier_url))]
    if ownership != IS_OWNER:
        sentence, fix = owner.explain(ownership)
        return [
            Finding(
                level="note" if ownership == ONLY_READ else "risk",
                server="bucket",
                sentence=sentence.rstrip("."),
                loses=NOT_COPIED,
                fix=fix.removeprefix("fix: "),
            )
        ]
    if keeps_versions:
        return [
            Finding(
                level="note",
                server="bucket",
                sentence="it keeps old versions of objects",
                loses="you pay for records that are deleted",
                fix="add a lifecycle rule that deletes noncurrent versions after some days",
            )
        ]
    return []


def _describe_bucket_error(error: KafkaError, *, has_worker_environment: bool) -> Finding:
    """Return the finding for a bucket that this process cannot use.

    That is only a risk if the process has the environment of a worker. Otherwise, it may just lack the credentials.
    """
    sentence, _, fix = error.message.partition(". fix: ")
    if has_worker_environment:
        return Finding(
            level="risk",
            server="bucket",
            sentence=sentence,
            loses=f"{NOT_COPIED}, and older ones cannot be read",
            fix=fix,
        )
    fixes = "run this command with the environment of a worker"
    if fix:
        fixes += f", or {fix}"
    return Finding(
        level="note",
        server="bucket",
        sentence=sentence,
        loses=f"if workers have the same problem: {NOT_COPIED}",
        fix=fixes,
    )


def check_failures(engine: Engine, failures: Mapping[int, Failure]) -> Iterable[Finding]:
    """Yield a finding for each worker's last failure with the bucket. `failures` has them by node id.

    A test of the bucket from this process can miss these, because workers can have other credentials.
    """
    worker_names = {worker.node_id: f"worker {worker}" for worker in engine.workers.live()}
    for node_id, failure in failures.items():
        sentence, _, fix = failure.reason.partition("fix: ")
        yield Finding(
            level="risk",
            server=worker_names.get(node_id, f"node {node_id}"),
            sentence=sentence.rstrip(" .;"),
            loses=f"{FAILURES.get(failure.what, failure.what)} in the last minutes",
            fix=fix,
        )


def check_access(engine: Engine) -> Iterable[Finding]:
    """Find workers that have started without the bucket."""
    for worker in engine.workers.live():
        if not dict(worker.features).get(TIER):
            yield Finding(
                level="risk",
                server=f"worker {worker}",
                sentence="it does not use the bucket",
                loses="it copies no records, so Redis fills up, and consumers cannot read older ones from it",
                fix="restart it with the setting tier_url",
            )


def check_local_retention(topics: Iterable[Topic]) -> Iterable[Finding]:
    """Find topics whose records stay in Redis as long as in the bucket. They share one finding."""
    names = []
    for topic in topics:
        has_same_time = topic.local_retention_ms == topic.retention_ms
        has_same_size = topic.local_retention_bytes == topic.retention_bytes
        if topic.copying and has_same_time and has_same_size:
            names.append(topic.name)
    if names:
        others = f" and {len(names) - 1} more" if len(names) > 1 else ""
        yield Finding(
            level="note",
            server=f"topic {names[0]}{others}",
            sentence="Redis keeps all records that the bucket has",
            loses="tiered storage saves no memory",
            fix=f"redbroker topic config {names[0]} --set local.retention.ms=4h",
        )


async def check_copies(engine: Engine, topics: Iterable[Topic]) -> list[Finding]:
    """Find topics with records that should have been copied to the bucket more than `OVERDUE_S_MAX` ago."""
    findings = []
    for topic in topics:
        partitions = [(topic, partition) for partition in range(topic.partitions)]
        # Called for its side effect: it opens the logs of partitions that were never used.
        for bounds in await engine.log.bounds(partitions):
            value_or_raise(bounds)
        states = await load_tier_status(engine.storage, engine.settings, partitions)
        backlogs = [
            compute_overdue(state, topic, engine.settings) for state in states if not isinstance(state, KafkaError)
        ]
        longest_s = max((backlog.seconds for backlog in backlogs), default=0)
        if longest_s > OVERDUE_S_MAX:
            overdue_bytes = sum(backlog.nbytes for backlog in backlogs)
            amount = f"{format_size(overdue_bytes)} of {format_count(topic.partitions, 'partition')}"
            findings.append(
                Finding(
                    level="risk",
                    server=f"topic {topic.name}",
                    sentence=f"{amount} should be in the bucket for {format_duration(longest_s)}",
                    loses="Redis keeps these records and fills up",
                    fix="redbroker tier status shows the last errors",
                )
            )
    return findings
