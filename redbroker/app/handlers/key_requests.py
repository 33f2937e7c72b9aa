"""Carries out the requests of operators about the waiting keys of a subscription, and counts what becomes of them."""

import asyncio
from collections import Counter, deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, get_args

from redbroker.base.error_text import hide_secrets
from redbroker.base.types import format_record_position, split_into_chunks
from redbroker.engine.reports.key_requests import Action, Answer

if TYPE_CHECKING:
    from redbroker.admin.reports.key_requests import RequestRow
    from redbroker.app.handlers.call.requested_records import RequestedRecords
    from redbroker.app.handlers.order.executor import Executor
    from redbroker.app.handlers.order.item import Key
    from redbroker.app.handlers.order.partition_work import PartitionWork
    from redbroker.app.handlers.order.waits import Wait

KEYS_AT_ONCE = 1_000
"""After looking at so many keys, other tasks run."""
BEGUN_IDS_MAX = 1_000
"""More than Redis keeps of a group's requests."""
ANSWERS_MAX = 100


class ChosenKey(NamedTuple):
    """A waiting key. Each failure of its record gives it a new `Wait`."""

    work: PartitionWork
    key: Key
    wait: Wait

    def find_wait(self) -> Wait | None:
        """Return the present wait of the record, or None if it is done."""
        wait = self.work.waiting.waits.get(self.key)
        return wait if wait is not None and wait.offset == self.wait.offset else None


class OpenRequest(NamedTuple):
    """A request to try some waiting keys now. If it `gives_up`, a record that fails again becomes a dead letter."""

    gives_up: bool
    keys: list[ChosenKey]
    """Those whose attempt has not ended."""
    counts: Counter[str]
    """The number of the others, for each field of `Answer`."""


class KeyRequests:
    """Begins each request once. It ends for a partition that moves away, where the records begin anew."""

    def __init__(self, executor: Executor, requested_records: RequestedRecords) -> None:
        self._executor = executor
        self._requested_records = requested_records
        self._begun_ids: deque[str] = deque(maxlen=BEGUN_IDS_MAX)
        self._open: dict[str, OpenRequest] = {}
        self.answers: dict[str, Answer] = {}
        """Of the latest requests, by id."""

    @property
    def is_busy(self) -> bool:
        """Whether a request still waits for the attempts that it has started."""
        return bool(self._open)

    async def begin_new(self, rows: Sequence[RequestRow], asked_ms: int) -> bool:
        """Begin the new requests of operators, and return whether there were any. They were loaded after `asked_ms`.

        A request tries waiting keys now, or gives them up: one more failure then makes a dead letter. It concerns only
        keys that had failed when it was made. One with an unknown action gets no keys, and so an empty answer.
        """
        new_rows = [row for row in rows if row["id"] not in self._begun_ids]
        for row in new_rows:
            self._begun_ids.append(row["id"])
            gives_up = row["action"] == "give-up"
            is_known = row["action"] in get_args(Action)
            keys = await self._choose_keys(row, until_ms=asked_ms - row["age_ms"]) if is_known else []
            self._open[row["id"]] = OpenRequest(gives_up, self._start(keys, gives_up=gives_up), Counter())
        return bool(new_rows)

    def update_answers(self) -> None:
        """Add the attempts that have ended since the last call to `answers`, and close the finished requests.

        A request is an operator's, to try waiting keys now or give them up. Its answer counts how their records ended.
        """
        for request_id, earlier_request in list(self._open.items()):
            request = self._count_outcomes(earlier_request)
            self.answers[request_id] = Answer(**request.counts, pending=len(request.keys))
            if request.keys:
                self._open[request_id] = request
            else:
                del self._open[request_id]
        if not self._open:
            self._requested_records.stop_watching()  # forgets the outcomes of records
        self.answers = dict(list(self.answers.items())[-ANSWERS_MAX:])

    async def _choose_keys(self, row: RequestRow, until_ms: int) -> list[ChosenKey]:
        """Return the waiting keys that match a request's topics, positions and cause, and had failed by `until_ms`."""
        positions = set(row["positions"])
        keys = []
        for chunk in split_into_chunks(list(self._executor.iter_waits()), KEYS_AT_ONCE):
            for work, key, wait in chunk:
                if wait.since_ms > until_ms or work.partition.topic not in row["topics"]:
                    continue
                if positions and format_record_position(*work.partition, wait.offset) not in positions:
                    continue
                if not row["cause"] or _has_cause(wait, row["cause"]):
                    keys.append(ChosenKey(work, key, wait))
            await asyncio.sleep(0)
        return keys

    def _start(self, keys: list[ChosenKey], *, gives_up: bool) -> list[ChosenKey]:
        """Let the failed records of these keys run soon, for an operator, and begin to record their outcomes.

        If the request `gives_up`, their next failure makes dead letters, except in a partition that is being revoked.
        Return the keys without those that are done, each with its present `Wait`, which a new failure will replace.
        """
        started_keys = []
        for chosen in keys:
            wait = chosen.find_wait()
            if wait is None:
                continue
            partition = chosen.work.partition
            self._requested_records.watch(partition, wait.offset)
            if gives_up and not chosen.work.is_removed:
                self._requested_records.give_up(partition, wait.offset)
            started_keys.append(chosen._replace(wait=wait))
        self._executor.run_keys_soon((chosen.work, chosen.key) for chosen in started_keys)
        return started_keys

    def _count_outcomes(self, request: OpenRequest) -> OpenRequest:
        """Return an operator's request with the outcomes of the attempts that have ended, and without their keys.

        Each failure gives a record a new `Wait`. A record that is to be given up becomes a dead letter when it fails.
        If it waits again instead, its dead letter is refused. Or it had failed just before the request, so start it
        once more.
        """
        counts = request.counts.copy()
        pending_keys = []
        repeated_keys = []
        for chosen in request.keys:
            work = chosen.work
            wait = chosen.find_wait()
            has_failed_again = wait is not chosen.wait
            if wait is None:  # it is done
                outcome = self._requested_records.get_outcome(work.partition, chosen.wait.offset)
                counts[outcome] += 1
                self._requested_records.end_giving_up(work.partition, chosen.wait.offset)
            elif has_failed_again and (wait.refusal or not request.gives_up):
                counts["failed"] += 1
            elif work.is_removed and chosen.key not in work.backlog.running_keys:  # its partition is revoked
                counts["moved"] += 1
            elif has_failed_again:
                repeated_keys.append(chosen)
            else:
                pending_keys.append(chosen)
        pending_keys += self._start(repeated_keys, gives_up=True)
        return OpenRequest(request.gives_up, pending_keys, counts)


def _has_cause(wait: Wait, part: str) -> bool:
    """Return whether the error of a waiting record contains a string, in one of the two forms that operators see."""
    return part in hide_secrets(wait.reason) or part in hide_secrets(wait.cause)
