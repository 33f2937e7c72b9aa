"""What the commands for dead letters share: their arguments, and the connection that changes dead letters."""

import re
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.lookups import find_topic
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.cli.completion import complete_topics
from redbroker.cli.running import build_connection, open_kafka_port
from redbroker.cli.shared import print_note

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.senders import Sender
    from redbroker.admin.repeats import Findings
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.config import Settings

Name = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics, help="The dead-letter topic.")]

ForceOption = Annotated[bool, typer.Option("--force", help="Send it also if the group then handles it twice.")]

CAUSE_CHARS_MAX = 80
SHOWN_REPEATS_MAX = 5


def parse_position(word: str, noun: str = "dead letter") -> tuple[int, int]:
    """Parse a position as `dlq list` shows it: `0:17` is partition 0, offset 17."""
    match = re.fullmatch(r"(\d{1,9}):(\d{1,18})", word)
    if not match:
        raise UsageError(f"{word!r} is not a {noun}: use PARTITION:OFFSET, such as 0:17")
    return int(match[1]), int(match[2])


def report_findings(findings: Findings, *, allows_repeats: bool) -> None:
    """Print what is known before a repair. Raise `UsageError` if it repeats an earlier one, unless that is allowed."""
    repeats = findings.repeats[:SHOWN_REPEATS_MAX]
    if other_count := len(findings.repeats) - len(repeats):
        repeats.append(f"The same holds for {other_count:,} more.")
    for note in findings.notes:
        print_note(escape_controls(note))
    if findings.refusal:
        raise UsageError(f"Nothing was sent. {findings.refusal}")
    if repeats and not allows_repeats:
        advice = "To repeat the work on purpose, add --force."
        if findings.has_open_repeat:
            advice = f"Fix: close an open dead letter whose work is done with `redbroker dlq dismiss`. {advice}"
        raise UsageError(f"Nothing was sent. {' '.join(repeats)} {advice}")
    for repeat in repeats:
        print_note(escape_controls(repeat))


async def require_dead_letters(
    cluster: Cluster, topic: Topic, positions: Collection[tuple[int, int]], *, includes_others: bool = False
) -> None:
    """Raise `UsageError` unless each (partition, offset) has a dead letter; with `includes_others`, any record."""
    from redbroker.admin.dead_letters.letters import read_dead_letters, resolve_span

    missing = set(positions)
    if existing := [(partition, offset) for partition, offset in positions if partition < topic.partitions]:
        span = await resolve_span(cluster, topic, existing)
        async for dead_letter in read_dead_letters(cluster, topic, span, includes_others=includes_others):
            missing.discard((dead_letter.partition, dead_letter.record.offset))
    if missing:
        listed = ", ".join(f"{partition}:{offset}" for partition, offset in sorted(missing))
        raise UsageError(f"{topic.name} has no dead letter {listed}; see `redbroker dlq list {topic.name}`")


@asynccontextmanager
async def open_sender(settings: Settings, name: str) -> AsyncIterator[Sender]:
    """Connect, and yield a sender for the dead letters of a topic: over Redis, or through the Kafka port."""
    from redbroker.admin.dead_letters.senders import PortSender, RedisSender
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine.interface import require_redis

    if settings.bootstrap_server is None:
        async with build_connection(settings) as connection:
            cluster = OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS)
            yield RedisSender(connection, ADMIN_EXTENSIONS, await find_topic(cluster, name))
    else:
        async with open_kafka_port(settings) as port:
            yield PortSender(port, await find_topic(port, name))
