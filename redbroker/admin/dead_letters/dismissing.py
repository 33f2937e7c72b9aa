"""Dismisses dead letters, for `redbroker dlq dismiss` and the console.

A dismissed dead letter stays in its topic, and only its state changes. So a call that was killed can be repeated.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.lease import hold_lease
from redbroker.admin.dead_letters.letters import (
    DeadLetter,
    Span,
    load_letter_states,
    read_dead_letters,
    resolve_newest_span,
)
from redbroker.admin.wording import generalize_cause
from redbroker.base.errors import UsageError
from redbroker.base.retry_topics import USUAL_DEAD_LETTER_TOPIC
from redbroker.engine.audit.resends import LISTED_POSITIONS_MAX, format_positions

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.senders import Sender
    from redbroker.engine.metadata.topic import Topic

CHUNK_SIZE = 1_000
"""Dead letters that are marked at once. A request to a worker can have no more."""
CAUSES_MAX = 1_000
"""So many different causes are counted for a preview."""


@dataclass(slots=True)
class DismissPlan:
    """How many of the selected dead letters are open, and would be dismissed."""

    count: int = 0
    causes: Counter[str] = field(default_factory=Counter)
    """Their number by what `generalize_cause` returns, for the first `CAUSES_MAX` causes."""

    def split_causes(self, shown_count: int) -> tuple[list[tuple[str, int]], int]:
        """Return the most frequent causes with their numbers, and the number of all other dead letters."""
        shown_causes = self.causes.most_common(shown_count)
        return shown_causes, self.count - sum(count for _, count in shown_causes)


@dataclass(slots=True)
class DismissOutcome:
    """What became of the selected dead letters."""

    next_offsets: dict[int, int]
    """Where the rest begins in each partition, if the time was over before the end."""
    dismissed: int = 0
    closed_before: Counter[str] = field(default_factory=Counter)
    """The number of those that were not open, by their state."""


def has_in_cause(dead_letter: DeadLetter, part: str) -> bool:
    """Return whether the cause of a dead letter contains a string, also in the form that previews show."""
    cause = dead_letter.get_failure_header("cause")
    return part in cause or part in generalize_cause(cause)


async def _require_dead_letter_topic(cluster: Cluster, topic: Topic) -> None:
    """Raise `UsageError` if neither the name of a topic nor its newest records show that it is for dead letters.

    A topic without records is accepted.
    """
    if USUAL_DEAD_LETTER_TOPIC.search(topic.name):
        return
    starts, ends = await resolve_newest_span(cluster, topic, CHUNK_SIZE)
    if starts == ends:
        return
    async for _ in read_dead_letters(cluster, topic, (starts, ends)):
        return
    raise UsageError(f"{topic.name} is no dead-letter topic; see `redbroker dlq list`")


async def plan_dismissal(
    cluster: Cluster, topic: Topic, span: Span, is_selected: Callable[[DeadLetter], bool]
) -> DismissPlan:
    """Read the dead letters in `span`, and count those that `dismiss` would mark."""
    await _require_dead_letter_topic(cluster, topic)
    starts, ends = span
    letter_states = await load_letter_states(cluster, topic)
    plan = DismissPlan()
    async for dead_letter in read_dead_letters(cluster, topic, (dict(starts), dict(ends)), includes_others=True):
        is_open = letter_states[dead_letter.partition].get_state(dead_letter.record.offset) == "open"
        if is_selected(dead_letter) and is_open:
            plan.count += 1
            cause = generalize_cause(dead_letter.get_failure_header("cause"))
            if cause in plan.causes or len(plan.causes) < CAUSES_MAX:
                plan.causes[cause] += 1
    return plan


async def dismiss(
    sender: Sender, span: Span, is_selected: Callable[[DeadLetter], bool], *, seconds_max: float = math.inf
) -> DismissOutcome:
    """Mark the selected open dead letters in `span` of the sender's topic as dismissed, and audit that.

    After `seconds_max` this stops early, but not before it has examined a chunk. Raises `BusyError` if another process
    resends or dismisses dead letters of this topic.
    """
    cluster = sender.cluster
    topic = sender.topic
    await _require_dead_letter_topic(cluster, topic)
    starts, ends = span
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + seconds_max
    outcome = DismissOutcome(next_offsets=dict(starts))
    chunk: list[tuple[int, int]] = []
    first_positions: list[tuple[int, int]] = []
    async with hold_lease(sender), cluster.caller.audit_block("dismiss dead letters", topic=topic.name) as audit_fields:

        async def flush_chunk() -> None:
            if chunk:
                await sender.mark_dismissed(chunk)
                outcome.dismissed += len(chunk)
                audit_fields["letters"] = str(outcome.dismissed)
                first_positions.extend(chunk[: LISTED_POSITIONS_MAX - len(first_positions)])
                audit_fields["positions"] = format_positions(first_positions, count=outcome.dismissed)
                chunk.clear()

        letter_states = await load_letter_states(cluster, topic)
        examined_count = 0
        async for dead_letter in read_dead_letters(cluster, topic, (dict(starts), dict(ends)), includes_others=True):
            if now_s() > deadline_s and examined_count >= CHUNK_SIZE:
                break
            examined_count += 1
            partition = dead_letter.partition
            offset = dead_letter.record.offset
            outcome.next_offsets[partition] = offset + 1
            if not is_selected(dead_letter):
                continue
            state = letter_states[partition].get_state(offset)
            if state == "open":
                chunk.append((partition, offset))
            else:
                outcome.closed_before[state] += 1
            if len(chunk) == CHUNK_SIZE:
                await flush_chunk()
        else:  # the whole span was read before the deadline
            outcome.next_offsets = dict(ends)
        await flush_chunk()
        if not outcome.dismissed:
            audit_fields.clear()  # nothing has changed, so write no audit line
    return outcome
