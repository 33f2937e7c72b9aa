"""The configs of topics that an app creates for its own work, so that the cluster's defaults do not apply to them.

Defaults such as `log.retention.ms` are meant for topics whose records are read soon. They would delete jobs that still
wait. And with `log.cleanup.policy=compact`, only the last job of each key would remain.

    jobs, retries, internal topics of streams    no limit. What is finished is deleted by `queues/finished_jobs.py`,
                                                 `finished_retries.py` and `features/streams/run/tasks/purge.py`
    dead letters                                 30 days, or as long as the cluster keeps records if that is longer.
                                                 Open ones stay: see `engine/janitor/open_letters.py`

An existing topic may lack some of these configs. They are set when the app starts. A config that a user has
set on the topic stays.
"""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import DEAD_LETTER_RETENTION_MS
from redbroker.client.work_topics import NO_LIMIT, WORK_TOPIC_CONFIGS
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.settings.kafka_configs.values import ConfigValue, resolve_topic_defaults

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientTopics
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)


def build_dead_letter_configs(source: Topic) -> Mapping[str, ConfigValue]:
    """Return the configs of a dead-letter topic. `source` is any topic: it only supplies the cluster's defaults."""
    cluster_defaults = source.defaults or resolve_topic_defaults({}, {})
    default_retention_ms = int(cluster_defaults["retention.ms"])
    retention_ms = NO_LIMIT if default_retention_ms < 0 else max(DEAD_LETTER_RETENTION_MS, default_retention_ms)
    return {**WORK_TOPIC_CONFIGS, "retention.ms": retention_ms}


async def add_missing_configs(topics: ClientTopics, topic: Topic, configs: Mapping[str, ConfigValue]) -> Topic:
    """Set those of the configs that are not set on the topic yet, and return the topic as it is then.

    If the cluster refuses, log a warning. Only retriable errors are raised.
    """
    missing = {name: value for name, value in configs.items() if name not in topic.configs}
    may_see_configs = topic.defaults is not HIDDEN_CONFIGS
    if not missing or not may_see_configs:
        return topic
    inherited = topic.defaults or resolve_topic_defaults({}, {})
    # For the log: only those configs whose value differs from the default that applied so far.
    changes = _format_configs({name: value for name, value in missing.items() if inherited[name] != str(value)})
    try:
        topic = await topics.configure(topic.name, missing)
    except KafkaError as error:
        if error.retriable:
            raise
        log.warning(
            "Topic %s may lose records that are needed, because it cannot get %s: %s", topic.name, changes, error
        )
    else:
        if changes:
            log.info(
                "Topic %s now has %s. With the defaults of the cluster, it could lose records that are needed.",
                topic.name,
                changes,
            )
    return topic


async def add_missing_work_configs(topics: ClientTopics, topic: Topic) -> None:
    """Set the configs of `WORK_TOPIC_CONFIGS` that a topic lacks.

    Warn if it has other values for them, with which it can lose records.
    """
    topic = await add_missing_configs(topics, topic, WORK_TOPIC_CONFIGS)
    unsafe_configs = {
        name: value
        for name, value in topic.configs.items()
        if name in WORK_TOPIC_CONFIGS and value != str(WORK_TOPIC_CONFIGS[name])
    }
    if unsafe_configs:
        log.warning(
            "Topic %s has %s, so records can be deleted before they are handled. Fix, unless you want that: redbroker"
            " topic config %s --set %s",
            topic.name,
            _format_configs(unsafe_configs),
            topic.name,
            " --set ".join(f"{name}={WORK_TOPIC_CONFIGS[name]}" for name in unsafe_configs),
        )


def _format_configs(configs: Mapping[str, ConfigValue]) -> str:
    return ", ".join(f"{name}={value}" for name, value in configs.items())
