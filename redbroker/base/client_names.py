"""Finds the name under which a Kafka client appears on the map of services."""

from __future__ import annotations

import re

NAME_CHARACTERS_MAX = 200
INSTANCE_SUFFIX = re.compile(r"[-_.]?[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-.*|-\d+$", re.DOTALL)
"""What tells the processes of one program apart: a UUID with all that follows, or a number at the end."""
DEFAULT_CLIENT_ID = re.compile(
    r"|rdkafka|redbroker|sarama|kgo|kafkajs|producer|consumer(-.*)?|(aiokafka|kafka-python)(-.*)?|.*\(github\.com/.*"
)
"""The ids that client libraries choose if the user sets none."""


def name_kafka_client(client_id: str | None, fallback: str) -> str:
    """Return the client id without the number of its instance, or `fallback` if the id is the default of a library."""
    name = INSTANCE_SUFFIX.sub("", (client_id or "")[:NAME_CHARACTERS_MAX])
    return fallback[:NAME_CHARACTERS_MAX] if DEFAULT_CLIENT_ID.fullmatch(name) else name
