"""The warnings about an existing topic that differs from its declaration."""

import contextlib
import math
import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.advice import Advice
from redbroker.base.errors import KafkaError
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.settings.kafka_configs.values import ConfigValue, parse_topic_configs

if TYPE_CHECKING:
    from redbroker.app.topics.declared import DeclaredTopic
    from redbroker.engine.metadata.topic import Topic

OTHER_PARTITIONS = (
    "Topic {topic} has {existing} partitions, but the app declares partitions={declared}. An existing topic is not"
    " changed."
)
OTHER_CONFIGS = "Topic {topic} exists without the declared {configs}. An existing topic is not changed."
SET_CONFIGS = "redbroker topic config {topic} {options}"

MORE_PARTITIONS_DECLARED = Advice(
    __name__,
    OTHER_PARTITIONS,
    fix="declare partitions={existing}. Or add the others: redbroker topic add-partitions {topic} --to {declared}",
)
FEWER_PARTITIONS_DECLARED = Advice(
    __name__, OTHER_PARTITIONS, fix="declare partitions={existing}, because partitions cannot be removed"
)
CONFIGS_DIFFER = Advice(__name__, OTHER_CONFIGS, fix=SET_CONFIGS)
CONFIGS_KEEP_LESS = Advice(
    __name__,
    OTHER_CONFIGS + " To keep it as it is, remove that from the declaration.",
    fix=SET_CONFIGS,
    deletes="{records}, for all readers and for good",
)


def warn_if_partitions_differ(declared: DeclaredTopic, existing: Topic) -> None:
    """Warn if an existing topic has another number of partitions than the app declares."""
    if not declared.partitions or declared.partitions == existing.partitions:
        return
    advice = MORE_PARTITIONS_DECLARED if declared.partitions > existing.partitions else FEWER_PARTITIONS_DECLARED
    advice.about(topic=existing.name, existing=existing.partitions, declared=declared.partitions).log()


def warn_if_configs_differ(declared: DeclaredTopic, existing: Topic) -> None:
    """Warn if an existing topic lacks declared configs, and say which records it would lose with them."""
    configs = declared.configs
    lost_records = []
    with contextlib.suppress(KafkaError):  # show an invalid one as it was declared
        parsed = parse_topic_configs(configs)
        if int(parsed.get("min.compaction.lag.ms", 0)) < existing.min_compaction_lag_ms:
            parsed.pop("min.compaction.lag.ms", None)  # a longer one keeps all that the app needs
        configs = parsed
        lost_records = _list_lost_records(existing, parsed)
    differences = [f"{key}={value}" for key, value in configs.items() if existing.configs.get(key) != value]
    may_see_configs = existing.defaults is not HIDDEN_CONFIGS
    if not differences or not may_see_configs:
        return
    advice = CONFIGS_KEEP_LESS if lost_records else CONFIGS_DIFFER
    advice.about(
        topic=existing.name,
        configs=", ".join(differences),
        options=" ".join(f"--set {shlex.quote(difference)}" for difference in differences),
        records=" and ".join(lost_records),
    ).log()


def _list_lost_records(topic: Topic, configs: Mapping[str, ConfigValue]) -> list[str]:
    """Describe the records that a topic keeps now, and would delete with these parsed configs."""
    policy = str(configs.get("cleanup.policy", ""))
    will_delete = "delete" in policy if policy else topic.deleting
    lost_records = []
    if "compact" in policy and not topic.compacted:
        lost_records.append("all records but the last of each key")
    for name, limit in (("retention.ms", topic.retention_ms), ("retention.bytes", topic.retention_bytes)):
        kept_now = _compute_kept(limit, applies=topic.deleting)
        kept_then = _compute_kept(int(str(configs.get(name, limit))), applies=will_delete)
        if kept_then < kept_now:
            lost_records.append(f"the records beyond {name}")
    return lost_records


def _compute_kept(limit: int, *, applies: bool) -> float:
    """Return how much a limit of retention keeps. -1 means no limit."""
    return limit if applies and limit >= 0 else math.inf
