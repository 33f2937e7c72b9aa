"""Checks an event in `add` as `send` would, without asking a server. A rejected row delays later ones of its key."""

import functools
import json
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.client.errors import ProducerRecord
from redbroker.client.producer.validation import check_record, encode_record
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS, Topic
from redbroker.features.jobs.app.checked_options import check_waiting_job
from redbroker.features.jobs.app.plain import build_unsupported_error
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.outbox.job_rows import get_unique_key
from redbroker.settings.kafka_configs.values import parse_topic_config

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.features.outbox.events import Event

CHECKED_CONFIGS = ("cleanup.policy", "max.message.bytes")
SCHEMA_ID_PREFIX = bytes(5)
"""Stands for what the relay puts before a key or value with a schema."""


class EventChecks:
    """Finds the events that the relay could not send."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    def check(self, event: Event) -> None:
        """If `send` would reject the event, raise the error of `send`."""
        details = json.loads(event.details)
        parts = {"key": event.key, "value": event.value}
        for part in details.get("schemas", ()):
            if (data := parts[part]) is not None:
                parts[part] = SCHEMA_ID_PREFIX + data
        headers = [(name, None if text is None else text.encode("latin-1")) for name, text in details["headers"]]
        key, value, encoded_headers, nbytes = encode_record(
            event.topic, parts["key"], parts["value"], headers, encode_key=None, encode_value=None
        )
        record = ProducerRecord(event.topic, value, key, encoded_headers)
        check_record(self._get_topic(event.topic), record, nbytes, self._sender.clock.now_ms())

        if event.due_ms:
            self._sender.check_can_delay(record)
            return
        job = details.get("job")
        if job is not None and (job["due_ms"] or get_unique_key(job)):
            check_waiting_job(record, get_unique_key(job))
        needs_redbroker = job is not None and (job["due_ms"] or get_unique_key(job) or job["keep_ms"])
        is_connected = self._sender.instance is not None
        if needs_redbroker and is_connected and get_queue_store(self._sender, job["queue"]).has_only_kafka_apis:
            raise build_unsupported_error(job["queue"], "delay=, at=, unique= or result=")

    def _get_topic(self, name: str) -> Topic:
        """Return a topic as the connected app knows it, or else as it is declared."""
        instance = self._sender.instance
        topic = instance.connection.engine.topics.get(name) if instance else None
        if topic is not None:
            return topic
        configs = self._sender.topics[name].configs
        checked_names = [config for config in CHECKED_CONFIGS if config in configs]
        parsed_configs = tuple((config, parse_topic_config(config, configs[config])) for config in checked_names)
        return _build_declared_topic(name, parsed_configs)


@functools.lru_cache(maxsize=1_000)
def _build_declared_topic(name: str, configs: tuple[tuple[str, str], ...]) -> Topic:
    """Return a topic with these configs. The others are generous, because the defaults of the cluster are unknown."""
    return Topic(name, UUID(int=0), partitions=1, configs=dict(configs), defaults=HIDDEN_CONFIGS)
