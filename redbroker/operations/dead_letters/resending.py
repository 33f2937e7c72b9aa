"""Sends dead letters to the topics that they came from, for `redbroker dlq resend` and the console.

A letter is sent without the headers of its failure, with its own key, value and headers. Which letters were sent is
stored after each portion: a killed process repeats at most one. Only one process at a time resends the letters of a
topic, so that two of them never send the same letter.

A job of a queue is sent with its `unique` text, unless an unfinished job has the same text.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.base.background import shielded
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.retry_topics import KEPT, RESUME
from redbroker.client.errors import BrokenBatchError
from redbroker.engine.log.offset_ranges import LEASE_MS, OffsetRanges
from redbroker.engine.shares.dead_letters import MESSAGES
from redbroker.operations.dead_letters.letters import Letter, Span, cause_kind, letters, resent_of, span_of
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.operations.dead_letters.senders import Sender

PORTION = 100
"""Letters per portion. As many may be sent twice if the process is killed."""


class BusyError(UsageError):
    """Another process resends letters of the topic."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Which letters to send: those at `places`, (partition, offset), or all. Only letters that were not sent before.

    `again`: at `places`, also those that were. `cause`: only letters whose `cause_kind` is this. `corrected` replaces
    the value.
    """

    places: frozenset[tuple[int, int]] = frozenset()
    again: bool = False
    cause: str = ""
    corrected: bytes | None = None


@dataclass(slots=True)
class Resending:
    """What was sent. If the time was over before the end, the rest begins at the offsets `next`."""

    missing: set[tuple[int, int]]
    """The chosen places without a letter."""
    next: dict[int, int]
    sent: Counter[str] = field(default_factory=Counter)
    """The number of letters sent per topic."""
    left: Counter[str] = field(default_factory=Counter)
    """The number of letters not sent per reason."""


async def resend(
    sender: Sender,
    selection: Selection,
    advance: Callable[[int], Any] = lambda count: None,
    *,
    span: Span | None = None,
    seconds_max: float = math.inf,
    refusal: Callable[[str], str] = lambda topic: "",
) -> Resending:
    """Send letters, those of a part of the topic if `span` is given. Raises BusyError if another process does it.

    `refusal` returns why nothing may be sent to a topic, or an empty text.
    """
    cluster = sender.cluster
    topic = sender.topic
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + seconds_max
    async with (
        _alone(sender),
        sender.producer,
        cluster.caller.changing("resend dead letters", topic=topic.name) as logged,
    ):
        resent = await resent_of(cluster, topic)
        starts, ends = span or await span_of(cluster, topic, selection.places)
        outcome = Resending(set(selection.places), dict(starts))
        for partition, start in starts.items() if not (span or selection.places) else ():
            resent[partition].drop_before(start)
        portion: list[Letter] = []
        looked = 0

        async def finish() -> None:
            await _uninterrupted(_send(sender, portion, resent, outcome))
            advance(len(portion))
            portion.clear()

        try:
            async for letter in letters(cluster, topic, (dict(starts), dict(ends))):
                if now_s() > deadline_s and looked >= PORTION:  # a slow call gets further, too
                    break
                looked += 1
                outcome.next[letter.partition] = letter.record.offset + 1
                if not _is_selected(letter, selection, resent, outcome):
                    continue
                letter = letter if selection.corrected is not None else _failed_part(letter)
                if reason := await _obstacle(cluster, letter, refusal, is_named=selection.again):
                    outcome.left[reason] += 1
                    continue
                if selection.corrected is not None:
                    letter = letter._replace(record=letter.record._replace(value=selection.corrected))
                portion.append(letter)
                if len(portion) == PORTION:
                    await finish()
            else:
                outcome.next = dict(ends)
            await finish()
        except KafkaError as error:
            twice = f" It may send up to {len(portion)} twice." if portion else ""
            error.add_note(f"{counted(outcome.sent.total(), 'letter')} resent. To continue, repeat this.{twice}")
            raise
        finally:
            if outcome.sent:
                logged.update(letters=str(outcome.sent.total()), to=", ".join(outcome.sent))
        if not outcome.sent:
            logged.clear()
    return outcome


def _is_selected(letter: Letter, selection: Selection, resent: list[OffsetRanges], outcome: Resending) -> bool:
    place = letter.partition, letter.record.offset
    if selection.places and place not in selection.places:
        return False
    outcome.missing.discard(place)
    if letter.record.offset in resent[letter.partition] and not selection.again:
        if selection.places:
            outcome.left["sent before"] += 1
        return False
    return not selection.cause or cause_kind(letter.header("cause")) == selection.cause


def _failed_part(letter: Letter) -> Letter:
    """The letter. If streams have processed other parts of its record, the one that has failed, for its topic."""
    topic, key, value = map(dict(letter.record.headers).get, RESUME)
    if not topic:
        return letter
    history = letter.history._replace(topic=bytes(topic).decode(errors="replace"))
    return Letter(letter.partition, letter.record._replace(key=key, value=value), history)


async def _obstacle(cluster: Cluster, letter: Letter, refusal: Callable[[str], str], *, is_named: bool) -> str:
    """Why a letter cannot be sent, or an empty text."""
    origin = letter.history.topic
    if letter.header("cause").startswith(BrokenBatchError.__name__):
        return "a whole batch that cannot be decoded, so no consumer could read it"
    if letter.record.key is letter.record.value is None and letter.header("cause") in MESSAGES.values():
        return "it has no copy of its record. Fix: set errors.deadletterqueue.copy.record.enable=true for the group"
    if ":" in origin:
        return f"it comes from the operation {origin}, and not from a topic"
    if not is_named and (kept := dict(letter.record.headers).get(KEPT)):
        return f"{bytes(kept).decode(errors='replace')}. Fix: to send it anyway, name it in `redbroker dlq resend`"
    if reason := refusal(origin):
        return reason
    try:
        return "" if await cluster.find_topic(origin) else f"there is no topic {origin}"  # a producer would create it
    except KafkaError as error:
        if error.code is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
            raise
        return str(error)


async def _send(sender: Sender, portion: list[Letter], resent: list[OffsetRanges], outcome: Resending) -> None:
    """Send a portion and store which letters were sent. Skip a letter that its topic rejects; raise other failures."""
    failures: list[KafkaError] = []
    sent: list[tuple[int, int]] = []

    deliveries = map(sender.send, portion)
    for letter, result in zip(portion, await asyncio.gather(*deliveries, return_exceptions=True), strict=True):
        if isinstance(result, KafkaError):
            failures.append(result)
        elif isinstance(result, BaseException):
            raise result
        elif result:
            outcome.left[result] += 1
        else:
            outcome.sent[letter.history.topic] += 1
            resent[letter.partition].add(letter.record.offset)
            sent.append((letter.partition, letter.record.offset))
    await sender.mark(sent, resent)
    for failure in failures:
        if failure.retriable:
            raise failure
        outcome.left[str(failure)] += 1


async def _uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Finish the work even if Ctrl-C comes meanwhile, then raise `CancelledError`."""
    task = asyncio.ensure_future(work)
    try:
        await shielded(task)
    except asyncio.CancelledError:
        await task
        raise


@asynccontextmanager
async def _alone(sender: Sender) -> AsyncIterator[None]:
    """Hold the lease to resend the letters of a topic, and renew it."""

    async def renew() -> None:
        while True:
            await asyncio.sleep(LEASE_MS / 3_000)
            with suppress(KafkaError):  # the next attempt may be in time
                await sender.lease()

    if wait_ms := await sender.lease():
        raise BusyError(
            f"Another process resends letters of {sender.topic.name}; fix: wait until it ends."
            f" If it was killed, repeat this in {wait_ms / 1_000:.0f} s."
        )
    renewal = asyncio.create_task(renew())
    try:
        yield
    finally:
        renewal.cancel()
        with suppress(KafkaError):  # it ends by itself
            await sender.lease(release=True)
