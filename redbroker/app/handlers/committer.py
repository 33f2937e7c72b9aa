"""Decides when a running subscription commits what is done. `rebalances.py` makes the last commit."""

import asyncio
import contextlib
import logging
import time

from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.reader import RecordReader
from redbroker.app.sending.result_buffer import ResultBuffer
from redbroker.base.errors import KafkaError
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.transactions import PARTITION_LOST_ERRORS

log = logging.getLogger(__name__)

COMMIT_S = 0.2
"""Time between commits."""
IDLE_COMMIT_S = 5.0
"""How often an idle subscription looks for something to commit, although nothing has arrived."""
GATHER_S = 0.05
"""With `exactly_once`, a commit waits up to so long while handlers finish without a pause."""


class Committer:
    """Commits the offsets of one subscription regularly. With `exactly_once`, there is a `buffer` of results."""

    def __init__(
        self,
        group: str,
        *,
        consumer: Consumer,
        reader: RecordReader,
        commits: SubscriptionCommits,
        buffer: ResultBuffer | None,
    ) -> None:
        self._group = group
        self._consumer = consumer
        self._reader = reader
        self._commits = commits
        self._buffer = buffer

    async def run(self) -> None:
        """Commit what is done, until cancelled. Repeat a failed commit, unless its results can never be stored."""
        while True:
            await self._wait_for_next_commit()
            try:
                await self._commits.commit(self._reader.find_committable_offsets())
            except KafkaError as error:
                is_permanent = not error.retriable and error.code not in PARTITION_LOST_ERRORS
                if self._buffer is not None and is_permanent:
                    raise  # with `exactly_once`, the transaction has a result that can never be stored
                level = logging.DEBUG if error.retriable else logging.INFO  # if it lasts, it is a stall
                log.log(level, "Group %r: a commit failed and is repeated in %s s: %s", self._group, COMMIT_S, error)

    async def _wait_for_next_commit(self) -> None:
        """Wait until the next commit is due: usually for `COMMIT_S`.

        An idle subscription first waits for records, because a timer every `COMMIT_S` would be most of its cost.
        """
        if self._is_idle():
            try:
                async with asyncio.timeout(IDLE_COMMIT_S):
                    await self._consumer._fetcher.arrived.wait()
            except TimeoutError:
                return
        if self._buffer is None:
            await asyncio.sleep(COMMIT_S)
        else:  # with `exactly_once`, results are visible only after their commit, so it comes sooner
            await _wait_for_results(self._buffer.finished)

    def _is_idle(self) -> bool:
        """Return whether all is done and committed, so that only new records, positions or partitions need a commit."""
        if not self._reader.is_waiting_for_records:
            return False
        if self._buffer is not None and self._buffer.finished.is_set():  # a handler has finished since the last wait
            return False
        offsets = self._reader.find_committable_offsets()
        return self._reader.is_all_done(offsets) and not self._commits.has_changes(offsets)


async def _wait_for_results(call_finished: asyncio.Event) -> None:
    """Wait until a handler has finished, for at most `COMMIT_S`, and then up to `GATHER_S` while more keep finishing.

    With `exactly_once`, consumers see results only after a commit, so it should come soon. But handlers that finish
    without a pause should share one transaction.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(COMMIT_S):
            await call_finished.wait()
    deadline_s = time.monotonic() + GATHER_S
    while call_finished.is_set() and time.monotonic() < deadline_s:
        call_finished.clear()
        await asyncio.sleep(0)  # lets the record count as done
        await asyncio.sleep(0)  # lets the next one run
