"""Finds what is too large to move key by key, or will be.

No finding changes the exit code of `redbroker doctor`, even with `--strict`: nothing fails until a slot is moved.
"""

import time
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.admin import sizing
from redbroker.admin.doctor.slots.contents import Content, Log
from redbroker.admin.wording import format_size
from redbroker.base.command_lines import format_command
from redbroker.engine.health.findings import Finding

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.redis.resharding.nodes import ClusterView

OBSERVED_MS_MIN = 3_600_000
"""Records of a shorter time can be an import, and show no rate."""
FORECAST_MS = 30 * sizing.DAY_MS
FORECAST_FROM_SHARE = 0.05
"""The growth of a topic is estimated once one of its partitions has this share of the limit."""
NAMED_MAX = 5
UPGRADE_FIX = (
    'upgrade all servers to Valkey 9, or all to Redis 8.4 or later (see "Upgrade Redis" in the manual), and move slots'
    " atomically"
)


async def check_large_keys(engine: Engine, view: ClusterView, contents: Sequence[Content]) -> list[Finding]:
    """Return a finding for each topic that is too large or on its way there, and one for all other large keys.

    Too large means that a slot cannot move key by key. If the servers can move slots atomically, and no provider
    manages them, the only advice is to do that.
    """
    contents_by_topic = defaultdict["Topic | None", list[Content]](list)
    for content in contents:
        contents_by_topic[content.log.topic if content.log else None].append(content)
    findings = []
    for topic, own_contents in contents_by_topic.items():
        subject = f"topic {topic.name}" if topic else "queues, retries and streams"
        sentence = _describe_large_keys(own_contents)
        if view.move_method != "key by key" and not view.is_managed:
            if sentence:
                command = "CLUSTER MIGRATESLOTS" if view.move_method == "valkey" else "CLUSTER MIGRATION IMPORT"
                consequence = "a plain `--cluster reshard` or `--cluster rebalance` can fail, and stop its writes"
                findings.append(Finding("advice", subject, sentence, consequence, f"move slots only with {command}"))
            continue
        expected_bytes = await _forecast_topic(engine, [content.log for content in own_contents if content.log])
        consequence = "a move of such a slot blocks two masters; above 512 MB it fails, and writes to the slot stop"
        if view.is_managed:
            consequence = "some providers, such as ElastiCache, move no slot that has a key above 256 MB"
        fix = _suggest_fix(topic, expected_bytes, is_managed=view.is_managed)
        if sentence and not view.is_managed:
            findings.append(Finding("risk", subject, sentence, consequence, fix, is_tolerated=True))
        elif sentence:
            findings.append(Finding("advice", subject, sentence, consequence, fix))
        elif topic and expected_bytes > topic.partitions * sizing.MOVABLE_BYTES_MAX:
            size = format_size(expected_bytes / topic.partitions)
            sentence = f"the partitions of {topic.name} grow to about {size} each, too much to move key by key"
            findings.append(Finding("advice", subject, sentence, consequence, fix))
    return findings


def _describe_large_keys(contents: Sequence[Content]) -> str:
    """Name the contents that are too large, the largest first. Return an empty string if there are none."""
    large = [content for content in contents if content.largest_key_bytes > sizing.MOVABLE_BYTES_MAX]
    if not large:
        return ""
    large.sort(key=lambda content: -content.largest_key_bytes)
    sizes = ", ".join(f"{content.name} has {format_size(content.largest_key_bytes)}" for content in large[:NAMED_MAX])
    sentence = f"{sizes}, too much to move key by key"
    if len(large) > NAMED_MAX:
        sentence += f"; so have {len(large) - NAMED_MAX:,} more"
    return sentence


async def _forecast_topic(engine: Engine, logs: Sequence[Log]) -> float:
    """Estimate the bytes that the partitions of a topic will have together, if all grow like the largest one."""
    total_bytes = sum(log.status.nbytes for log in logs)
    largest = max(logs, key=lambda log: log.status.nbytes, default=None)
    if largest is None or largest.status.nbytes < FORECAST_FROM_SHARE * sizing.MOVABLE_BYTES_MAX:
        return total_bytes
    topic, partition, status = largest
    offsets = (topic, partition, status.log_start_offset, status.log_end_offset)
    (count,) = await engine.status.count_records([offsets], calls_max=1)
    if count is None or count.first_ms is None or count.first_ms < 0:
        return total_bytes
    return total_bytes * forecast_bytes(largest, count.first_ms, now_ms=time.time() * 1000) / status.nbytes


def forecast_bytes(log: Log, oldest_ms: int, now_ms: float) -> float:
    """Estimate the bytes of a log in Redis after `FORECAST_MS`, by its rate since its oldest record.

    The result is the present size for a log that is compacted, idle, too young to show a rate, or trimmed by something
    else than retention.
    """
    topic, _, status = log
    observed_ms = now_ms - oldest_ms
    is_idle = now_ms - status.newest_ms > observed_ms / 2
    if topic.compacted or is_idle or observed_ms < OBSERVED_MS_MIN:
        return status.nbytes
    has_retention = topic.deleting or topic.copying
    kept_ms = observed_ms + FORECAST_MS
    if has_retention and topic.local_retention_ms >= 0:
        kept_ms = min(kept_ms, topic.local_retention_ms)
    elif status.appended_bytes > status.nbytes:  # it is trimmed in another way, as by a stream
        return status.nbytes
    expected_bytes = max(status.nbytes, status.bucket_bytes) * kept_ms / observed_ms
    if has_retention and topic.local_retention_bytes >= 0:
        return min(expected_bytes, topic.local_retention_bytes)
    return expected_bytes


def _suggest_fix(topic: Topic | None, expected_bytes: float, *, is_managed: bool) -> str:
    """Return the ways out. None of them deletes a record."""
    fix = "ask your provider for its limit" if is_managed else UPGRADE_FIX
    if topic is None:
        return fix
    # The topic copies its records to a bucket, so Redis need not keep them.
    if topic.copying:
        config = f"local.retention.bytes={sizing.PLANNED_BYTES_MAX}"
        command = format_command("topic config", topic.name, options=["--set", config])
        return f"{fix}; or keep less in Redis: {command}"
    partitions = sizing.count_partitions(expected_bytes)
    if topic.deleting and not topic.compacted and topic.retention_ms >= 0 and partitions > topic.partitions:
        command = format_command("topic add-partitions", topic.name, options=["--to", str(partitions)])
        return (
            f"{fix}; or, if keys may change their partition and no stream reads the topic, spread new records while"
            f" the old ones expire: {command}"
        )
    return fix
