"""Reports the waiting keys of a subscription to operators, and follows their requests."""

import asyncio
import heapq
import logging
import time
from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest, catalog
from redbroker.admin.reports.key_requests import load_requests
from redbroker.admin.reports.waiting_keys import load_given_up, parse_position, take_turns
from redbroker.app.calls.outage_reporter import GAP_S
from redbroker.app.handlers.key_requests import KeyRequests
from redbroker.app.handlers.order.executor import Executor, WaitingKey, describe_wait
from redbroker.app.handlers.reports import load_names, load_report
from redbroker.base.error_text import hide_secrets
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.types import TopicPartition
from redbroker.engine.reports.key_reports import (
    FORMER_SUFFIX,
    KEYS_MAX,
    NAME_SUFFIX,
    KeyReport,
    ReportedKey,
    encode_key_report,
    format_key,
)
from redbroker.engine.reports.key_requests import ANSWERS_SUFFIX, Answer, encode_answers
from redbroker.engine.reports.outage_reports import REFRESH_S

if TYPE_CHECKING:
    from redbroker.app.handlers.call.requested_records import RequestedRecords
    from redbroker.app.handlers.commit.done_notes import DoneNotes
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.app.topics.creation import AppTopics
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)


class KeyReporter:
    """Works while keys wait in the executor. Otherwise it has no timer, and sends nothing."""

    def __init__(
        self,
        engine: ClientEngine,
        subscription: Subscription,
        *,
        done_notes: DoneNotes,
        topics: AppTopics,
        consumer: Consumer,
        executor: Executor,
        requested_records: RequestedRecords,
    ) -> None:
        self._engine = engine
        self._group = subscription.group
        self._choose_dlq = partial(topics.choose_dead_letter_topic, subscription)
        self._done_notes = done_notes
        self._consumer = consumer
        self._executor = executor
        self._requested_records = requested_records
        self._requests = KeyRequests(executor, requested_records)
        self._stored_answers: dict[str, Answer] = {}  # to the requests of operators, as of the last report
        self._is_due = asyncio.Event()
        self._keys_needing_fix: list[ReportedKey] = []  # those of the last report that need a fix
        self._former_keys: list[ReportedKey] = []  # such keys of partitions that have left the reports
        self._erased_positions: set[tuple[str, int, int]] = set()  # their keys may still wait for a free slot

    def wake(self) -> None:
        """Report soon. Call it when a key begins or ends to wait."""
        self._is_due.set()

    def forget_erased(self, positions: set[tuple[str, int, int]]) -> None:
        """Never report the records at these positions again, nor any key that is only remembered from earlier."""
        self._erased_positions = positions
        self._keys_needing_fix = []
        self._former_keys = []

    async def run(self) -> None:
        """Report regularly while keys wait, and once afterwards, until cancelled."""
        await repeat_after(f"The report of waiting keys of group {self._group!r}", self._report, self._is_due.wait)

    async def _report(self) -> None:
        """Carry out the requests of operators, store a report for them of the keys that wait after failures, and pause.

        Operators ask to try such keys now, or to make dead letters of their records. The answers count the outcomes.
        Another round follows while keys wait, a request is unfinished, or a report or an answer is not stored yet.
        """
        self._is_due.clear()
        if self._executor.waiting_key_count:
            self.wake()
        membership = self._consumer.membership
        if membership is not None:  # requests and reports belong to a member of the group
            try:
                await self._give_up_requested_records(membership.member_id)
                await self._begin_requests(membership.member_id)
                await self._store_report(membership.member_id)
            except KafkaError as error:
                log.debug("Group %r: its waiting keys cannot be reported: %s", self._group, error)
                if error.retriable:
                    self.wake()
        if self._requests.is_busy or self._requests.answers != self._stored_answers:
            self.wake()
        await asyncio.sleep(REFRESH_S)

    async def _begin_requests(self, member_id: str) -> None:
        """Load what operators have newly asked of this member, and begin it: to try waiting keys now, or give them up.

        It loads them even if no key waits: a request may come just after the last one has gone on, and needs an answer.
        """
        request = ReportRequest(self._group, options={"member": member_id})
        asked_ms = self._executor.now_ms()
        rows = await load_report(self._engine, catalog.GROUP_KEY_REQUESTS, load_requests, request)
        if await self._requests.begin_new(rows or [], asked_ms):
            await asyncio.sleep(GAP_S)  # quick attempts show in this report already

    async def _give_up_requested_records(self, member_id: str) -> None:
        """Give up the single failed records for which a command or console of 0.12.0 has asked this member.

        Such a request stays for a minute. It is carried out in each round, until the dead letter is stored or refused.
        """
        if not self._executor.waiting_key_count:
            return
        request = ReportRequest(self._group, options={"member": member_id})
        positions = await load_names(self._engine, catalog.GROUP_GIVEN_UP, load_given_up, request)
        if not positions:
            return
        refused = {(*work.partition, wait.offset) for work, _, wait in self._executor.iter_waits() if wait.refusal}
        for topic, number, offset in set(map(parse_position, positions)) - refused:
            partition = TopicPartition(topic, number)
            if self._executor.run_soon(partition, offset):  # it runs once more, and is a dead letter if that fails
                self._requested_records.give_up(partition, offset)
        await asyncio.sleep(GAP_S)  # a quick last attempt shows in this report already

    async def _store_report(self, member_id: str) -> None:
        """Store for operators which keys of this member wait after failures, and what has become of their requests.

        These answers are stored only while a request is unfinished, or if they have changed.
        """
        self._requests.update_answers()
        chosen_keys = _choose_keys(self._executor, self._done_notes)
        keys = [key for key in chosen_keys if key.position not in self._erased_positions]
        await self._store_former_keys(member_id, keys)
        key_report = KeyReport(self._executor.waiting_key_count, self._choose_dlq(), keys)
        reports = {member_id + NAME_SUFFIX: encode_key_report(key_report)}
        answers = dict(self._requests.answers)
        if self._requests.is_busy or answers != self._stored_answers:
            reports[member_id + ANSWERS_SUFFIX] = encode_answers(answers)
        await self._engine.store_group_reports(self._group, "outages", reports)
        self._stored_answers = answers

    async def _store_former_keys(self, member_id: str, keys: list[ReportedKey]) -> None:
        """Store a second report with the keys that needed a fix, of each partition that is no longer among `keys`.

        A key needs a fix if it has failed for long, and not because of an outage. Operators should go on seeing it: its
        partition may only have moved to another member, where its records have not failed yet. This also remembers
        which of `keys` need a fix, for the next call.
        """
        partitions = {(key.topic, key.partition) for key in keys}
        ended_keys = [key for key in self._keys_needing_fix if (key.topic, key.partition) not in partitions]
        if ended_keys:
            former_keys = [*ended_keys, *self._former_keys][:KEYS_MAX]
            report = encode_key_report(KeyReport(len(former_keys), self._choose_dlq(), former_keys))
            await self._engine.store_group_reports(self._group, "outages", {member_id + FORMER_SUFFIX: report})
            self._former_keys = former_keys
        self._keys_needing_fix = [key for key in keys if key.needs_fix(time.time() * 1000)]


def _choose_keys(executor: Executor, done_notes: DoneNotes) -> list[ReportedKey]:
    """Return the waiting keys to show to operators: the oldest of each cause in turn.

    A cause is an error without its message. So a frequent error does not hide a rare one. Keys whose dead letter is
    refused have turns of their own, and so have those that this process has not tried yet.
    """
    counts = Counter[str]()
    candidates = defaultdict[tuple[str, bool, bool], list[WaitingKey]](list)
    for work in executor.list_works():
        own_counts = defaultdict[tuple[str, bool, bool], int](int)
        for key, wait in work.waiting.waits.items():  # the oldest first. There can be 100,000, so do little for each
            kind = (wait.cause, bool(wait.refusal), wait.is_inherited)
            own_counts[kind] += 1
            if own_counts[kind] <= KEYS_MAX:
                candidates[kind].append(describe_wait(work, key, wait))
        for (cause, _, _), count in own_counts.items():
            counts[cause] += count
    key_lists = []
    for (cause, _, _), keys in candidates.items():
        oldest = heapq.nsmallest(KEYS_MAX, keys, key=lambda key: key.since_ms)
        key_lists.append([_describe_key(key, cause, counts[cause], done_notes) for key in oldest])
    key_lists.sort(key=lambda keys: keys[0].since_ms)
    return take_turns(key_lists)


def _describe_key(key: WaitingKey, cause: str, cause_count: int, done_notes: DoneNotes) -> ReportedKey:
    """Return a waiting key for the report, without secrets. In all, `cause_count` keys wait for the same cause."""
    return ReportedKey(
        topic=key.partition.topic,
        partition=key.partition.partition,
        offset=key.offset,
        key=format_key(key.key),
        since_ms=key.since_ms,
        attempts=key.attempts,
        reason=hide_secrets(key.reason),
        record_count=key.record_count,
        is_outage=key.is_outage,
        cause=hide_secrets(cause),
        cause_count=cause_count,
        due_ms=None if key.is_outage else round(time.time() * 1000) + key.backoff_left_ms,
        refusal=hide_secrets(key.refusal),
        is_left_over=done_notes.is_left_over(key.partition, key.offset),
        is_inherited=key.is_inherited,
    )
