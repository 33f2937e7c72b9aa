"""A stream application and its input, as data. So it can be drawn, evaluated by the model, run, and made smaller."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, NamedTuple

from redbroker.wire.partitioner import choose_partition
from tests.features.streams.results.operations import LATE_MS

END_MS = 300_000
"""At this time, all windows of all programs have closed, also behind each other."""
START_STEP_MS = 6_000
"""A run begins at a multiple of this time. The windows of a program repeat after it, so its results are the same."""
STREAM_TOPICS = ("a", "b")
REFERENCE_TOPIC = "r"
"""Its rows have no event time. Their records have the time at which they are loaded."""
TWO_CLOCKS_AGE_MS = 2 * 86_400_000
"""How old the events of a program with two clocks are, unless they are written live."""


class Record(NamedTuple):
    """One record of the input.

    ms     its event time, from the start of the run. For reference data: when a live run writes it
    part   records with the same number pile up together, if the program runs as a backlog
    """

    topic: str
    key: str
    value: int | None
    ms: int
    part: int = 0

    @property
    def is_late(self) -> bool:
        return self.ms <= LATE_MS


class Step(NamedTuple):
    """One operation. `kind` names its rule in `rules.RULES`, and `inputs` name earlier steps.

    is_shown   its results go to a topic even though other steps use them
    """

    name: str
    kind: str
    inputs: tuple[str, ...]
    options: Mapping[str, Any]
    is_shown: bool = False


@dataclass(frozen=True)
class Program:
    """The steps of an app, its settings, and its records in the order in which they are written.

    has_idle          the last windows close because of `idle=`. Otherwise a last record in each partition closes them
    settings          of the app. No result may depend on `partitions`, on `detours`, or on them, except on
                      `strict_order`
    detours           the topics whose records first pass through an internal topic
    has_value_times   the `STREAM_TOPICS` have their event times in the values, and records with the time of writing.
                      The rows of the other tables keep their event times as the timestamps of their records
    """

    seed: int
    steps: tuple[Step, ...]
    records: tuple[Record, ...]
    partitions: int
    has_idle: bool
    settings: Mapping[str, int]
    detours: tuple[str, ...] = ()
    has_value_times: bool = False

    @property
    def has_two_clocks(self) -> bool:
        return self.has_value_times or REFERENCE_TOPIC in self.topics

    def has_time_in_value(self, topic: str) -> bool:
        return self.has_value_times and topic in STREAM_TOPICS

    def is_stamped_when_written(self, topic: str, *, is_live: bool) -> bool:
        """Return whether the producer leaves the timestamps of a topic to the clock.

        Live reference data gets the time at which it is due, so that a slow writer does not change what is promised.
        """
        return self.has_time_in_value(topic) or (topic == REFERENCE_TOPIC and not is_live)

    @property
    def topics(self) -> list[str]:
        """The topics that the app reads."""
        return sorted({step.options["topic"] for step in self.steps if not step.inputs})

    @property
    def outputs(self) -> list[str]:
        """The steps whose results go to a topic with their name."""
        used_names = {name for step in self.steps for name in step.inputs}
        return [
            step.name
            for step in self.steps
            if step.kind != "global_table" and (step.is_shown or step.name not in used_names)
        ]

    @property
    def disorder_ms(self) -> int:
        """How far a record is behind one that was written before it, at most. Late records do not count."""
        latest_ms = 0
        disorder_ms = 0
        for record in self.records:
            if not record.is_late:
                latest_ms = max(latest_ms, record.ms)
                disorder_ms = max(disorder_ms, latest_ms - record.ms)
        return disorder_ms

    def list_all_records(self) -> list[Record]:
        """Return the records, and after them those that move the time of each partition to `END_MS`."""
        records = list(self.records)
        if self.has_idle:
            return records
        last_part = max((record.part for record in records), default=0)
        for topic in self.topics:
            for partition in range(self.partitions):
                key = find_end_key(partition, self.partitions)
                records.append(Record(topic, key, value=None, ms=END_MS, part=last_part))
        return records

    def find_dependents(self, names: Iterable[str]) -> set[str]:
        """Return these steps, and all that use their results, also through others."""
        dependents = set(names)
        for step in self.steps:
            if dependents.intersection(step.inputs):
                dependents.add(step.name)
        return dependents

    def replace_steps(self, steps: Iterable[Step]) -> Program:
        """Return a program with these steps, without the records that they do not read."""
        program = replace(self, steps=tuple(steps))
        topics = program.topics
        return replace(program, records=tuple(record for record in self.records if record.topic in topics))


def find_end_key(partition: int, partitions: int) -> str:
    """Return a key that belongs in this partition, and that no drawn record has."""
    keys = (f"end{number}" for number in count())
    return next(key for key in keys if choose_partition(key.encode(), partitions) == partition)
