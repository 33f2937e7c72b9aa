"""What the commands for dead letters share: their arguments, and the connection that changes dead letters."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.lookups import find_topic
from redbroker.base.errors import UsageError
from redbroker.cli.completion import complete_topics
from redbroker.cli.running import build_connection, open_kafka_port

if TYPE_CHECKING:
    from redbroker.operations.dead_letters.senders import Sender
    from redbroker.settings.config import Settings

Name = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics, help="The dead-letter topic.")]

CAUSE_CHARS_MAX = 80


def parse_position(word: str, noun: str = "dead letter") -> tuple[int, int]:
    """Parse a position as `dlq list` shows it: `0:17` is partition 0, offset 17."""
    match = re.fullmatch(r"(\d{1,9}):(\d{1,18})", word)
    if not match:
        raise UsageError(f"{word!r} is not a {noun}: use PARTITION:OFFSET, such as 0:17")
    return int(match[1]), int(match[2])


@asynccontextmanager
async def open_sender(settings: Settings, name: str) -> AsyncIterator[Sender]:
    """Connect, and yield a sender for the dead letters of a topic: over Redis, or through the Kafka port."""
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine.interface import require_redis
    from redbroker.operations.dead_letters.senders import PortSender, RedisSender

    if settings.bootstrap_server is None:
        async with build_connection(settings) as connection:
            cluster = OverRedis(require_redis(connection.engine))
            yield RedisSender(connection, await find_topic(cluster, name))
    else:
        async with open_kafka_port(settings) as port:
            yield PortSender(port, await find_topic(port, name))
