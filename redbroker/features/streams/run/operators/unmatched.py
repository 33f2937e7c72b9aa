"""Watches the records of a lookup that find no row, and looks for the cause if nearly none finds one."""

import math
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.features.streams.advice.unmatched import JoinFacts, Misses, explain_misses, is_nearly_none
from redbroker.features.streams.plan.lookups import list_in_task
from redbroker.features.streams.plan.references import list_origins
from redbroker.features.streams.run.time_spans import SAMPLE_COUNT, load_edges, load_time_span

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records

PATIENCE_MS = 5_000
"""So long after the first suspicion, the cause is looked for. The table may be about to get its rows."""
PATIENCE_MAX_MS = 3_600_000


class UnmatchedWatch:
    """Watches one lookup in one task. It judges by the counts of the whole process, which logs one warning.

    due_clock_ms   when to call `check`; infinite without a suspicion
    """

    def __init__(self, task: TaskContext, name: str, key: Serde, *, is_left_join: bool) -> None:
        self._task = task
        self._name = name
        self._key = key
        self._is_left_join = is_left_join
        self._recent: Records | None = None
        self._patience_ms = PATIENCE_MS
        self.due_clock_ms = math.inf

    def note(self, records: Records, rows: Sequence[Any]) -> None:
        """Note a batch in which a record has found no row, and plan a check if that is so for nearly all."""
        if self._task.counts.total[self._name, "explained"] or not is_nearly_none(*self._get_counts()):
            return
        indexes = (index for index, row in enumerate(rows) if row is None)
        self._recent = records.select_at(list(islice(indexes, SAMPLE_COUNT)))
        self.due_clock_ms = min(self.due_clock_ms, self._task.clock_ms + self._patience_ms)

    async def check(self) -> None:
        """Log a warning if still nearly no record finds a row, and the topics show why."""
        self.due_clock_ms = math.inf
        self._patience_ms = min(2 * self._patience_ms, PATIENCE_MAX_MS)  # a join that rarely matches asks rarely
        if self._recent is None or not is_nearly_none(*self._get_counts()):
            return
        time_ms = self._recent.times_ms[0]
        keys = list(filter(None, map(self._key.encode, self._recent.keys)))
        try:
            facts = await self._load_facts()
        except KafkaError:
            return
        misses = Misses(*self._get_counts(), time_ms, keys)
        finding = explain_misses(self._name, misses, facts, is_left_join=self._is_left_join)
        total = self._task.counts.total
        if finding is not None and not total[self._name, "explained"]:
            total[self._name, "explained"] += 1
            finding.log()

    def _get_counts(self) -> tuple[int, int]:
        """Return how many records have found no row in this process, and how many have found one."""
        counts = self._task.counts
        return counts.get_total(self._name, "unmatched"), counts.get_total(self._name, "matched")

    async def _load_facts(self) -> JoinFacts:
        """Read the edges of the join's topics."""
        task = self._task
        stream, table = task.plan.get_node(self._name).parents
        origins = list_origins(task.plan, table)
        rows = await load_time_span(task.engine, origins)
        row_keys: list[bytes] = []
        causes = list_in_task(table)
        for source in origins:
            if source.node in causes:  # behind an internal topic, the rows can have other keys
                for edges in await load_edges(task.engine, source.topic):
                    row_keys += filter(None, (record.key for record in edges.last))
        events = await load_time_span(task.engine, list_origins(task.plan, stream))
        if any(judged.is_loaded_later for judged in task.references.list_tables(table)):
            events = None  # the times have played no part
        first_row_ms = None if rows is None else rows.first_ms
        return JoinFacts([source.topic for source in origins], first_row_ms, row_keys, events)
