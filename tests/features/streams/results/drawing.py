"""Draws a program from a seed: first its records, then one step after another."""

import contextlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from random import Random
from typing import Any

from tests.features.streams.results.functions import KEY_COUNT
from tests.features.streams.results.model import evaluate
from tests.features.streams.results.operations import LATE_MS
from tests.features.streams.results.program import REFERENCE_TOPIC, STREAM_TOPICS, Program, Record, Step
from tests.features.streams.results.relations import GlobalTable, Relation, Stream, Table, Undefined, require
from tests.features.streams.results.rules import RULES
from tests.features.streams.results.tables import GLOBAL_TOPIC, TABLE_TOPICS

SOURCE_KINDS = {Stream: "stream", Table: "table", GlobalTable: "global_table"}
FEATURES = ("disorder", "ties", "late", "idle", "tombstones", "value_times", "edits")
"""What the records of a program can have."""
SHAPES = (
    *RULES,
    "ttl",
    "window_of_delayed",
    "join_of_delayed",
    "lookup_of_delayed",
    "lookup_by_delayed",
    "lookup_of_same_source",
    "lookup_of_reference",
)
"""What its steps can be."""
FIRST_MS = 6_000
"""Only the records of the global table and of reference data are earlier."""
GAPS_MS = (100, 100, 200, 500, 500, 1_000, 1_000, 3_000)
DISORDER_MS = 2_500
EDIT_DELAY_MS = 10
"""So long after an event, a row of reference data is written again. No event has that time."""
ROWS_MAX = 300
ATTEMPTS_MAX = 50
TABLE_WEIGHTS = {"join_tables": 9, "regroup": 3, "foreign_key": 3, "map_table": 1, "filter_table": 1}
"""How often a program of tables has each kind of step."""


@dataclass(frozen=True)
class Limits:
    """What to draw.

    steps     the most steps of a program, besides its sources
    without   the `SHAPES` and `FEATURES` that no program has
    """

    steps: int = 5
    records: int = 60
    without: Collection[str] = ()


def draw_program(seed: int, limits: Limits = Limits()) -> Program:
    """Return the program of a seed. The model defines its results."""
    random = Random(seed)
    chances = {"disorder": 0.3, "ties": 0.3, "late": 0.2, "idle": 0.2, "tombstones": 0.8}
    features = {name for name, chance in chances.items() if random.random() < chance}.difference(limits.without)
    settings = {"max_partition_fetch_bytes": random.choice([1, 300, 300, 1_000])}
    if random.random() < 0.3:
        settings["state_cache_bytes"] = 2_000
    program = Program(
        seed=seed,
        steps=(),
        records=draw_records(random, limits.records, features),
        partitions=random.choice([1, 2, 2, 3]),
        has_idle="idle" in features,
        settings=settings,
    )
    if seed % 5 == 4:
        program = favor_one_topic(random, program)
    if seed % 10 in (2, 9):
        program = add_second_clock(random, program, limits.without)
    if seed % 5 == 0:
        return draw_table_program(random, program, limits)
    for _ in range(random.randint(min(3, limits.steps), limits.steps)):
        extends_chain = bool(program.steps) and random.random() < 0.8
        for _ in range(ATTEMPTS_MAX):
            with contextlib.suppress(Undefined):
                program = add_step(random, program, limits.without, extends_chain=extends_chain)
                break
    return program.replace_steps(program.steps)


def draw_records(random: Random, count: int, features: Collection[str]) -> tuple[Record, ...]:
    """Return records for all topics, in parts. Each part uses only some keys, so that partitions go quiet."""
    all_keys = [f"k{number}" for number in range(KEY_COUNT)]
    records = [
        Record(GLOBAL_TOPIC, random.choice(all_keys), draw_value(random, features), ms=100 * number)
        for number in range(1, 8)
    ]
    keys = all_keys
    part = 0
    latest_ms = FIRST_MS
    used_times_ms = set()
    for _ in range(count):
        if random.random() < 2 / count:
            part += 1
            keys = random.sample(all_keys, random.randint(1, KEY_COUNT))
        is_tie = "ties" in features and random.random() < 0.3
        if not is_tie:
            latest_ms += random.choice(GAPS_MS)
        time_ms = latest_ms
        if "disorder" in features and random.random() < 0.4:
            time_ms -= random.randrange(0, DISORDER_MS + 1, 100)
        if time_ms in used_times_ms and "ties" not in features:
            continue
        used_times_ms.add(time_ms)
        topic = random.choice([*STREAM_TOPICS, *STREAM_TOPICS, *TABLE_TOPICS, TABLE_TOPICS[0]])
        record = Record(topic, random.choice(keys), draw_value(random, features), time_ms, part)
        records.append(record)
        if "late" in features and topic == STREAM_TOPICS[0] and random.random() < 0.2:
            records.append(record._replace(value=random.randrange(97), ms=LATE_MS - time_ms))
    return tuple(records)


def favor_one_topic(random: Random, program: Program) -> Program:
    """Make one long backlog, mostly in the first topic, which needs many fetches. The other topics take a detour.

    So the tasks upstream are done long before a task has read its own topic.
    """
    busy_topic, *other_topics = (*STREAM_TOPICS, *TABLE_TOPICS)
    records = []
    for record in program.records:
        is_moved = record.topic in other_topics and random.random() < 0.8
        records.append(record._replace(topic=busy_topic if is_moved else record.topic, part=0))
    return replace(
        program,
        records=tuple(records),
        partitions=random.choice([1, 1, 2]),
        settings={**program.settings, "max_partition_fetch_bytes": 1},
        detours=tuple(other_topics),
    )


def add_second_clock(random: Random, program: Program, without: Collection[str]) -> Program:
    """Add reference data, which is loaded long after the events happened. The streams may get `timestamp=`.

    Most such programs begin with a stream that looks up the reference data.
    """
    keys = random.sample(range(KEY_COUNT), KEY_COUNT - 1)
    records = [Record(REFERENCE_TOPIC, f"k{key}", random.randrange(97), ms) for ms, key in enumerate(keys, start=1)]
    rows = list(records)
    has_edits = random.random() < 0.7 and "edits" not in without and not program.disorder_ms
    for record, next_record in pairwise(program.records):
        records.append(record)
        if has_edits and FIRST_MS < record.ms < next_record.ms and random.random() < 0.1:
            records.append(random.choice(rows)._replace(ms=record.ms + EDIT_DELAY_MS, part=record.part))
    records.append(program.records[-1])
    has_value_times = random.random() < 0.6 and "value_times" not in without
    program = replace(program, records=tuple(records), has_value_times=has_value_times)
    if random.random() < 0.7:
        stream = draw_step(random, "n0", "stream", ())
        table = draw_step(random, "n1", "reference_table", ())
        lookup = draw_step(random, "n2", "lookup", (stream.name, table.name))
        with contextlib.suppress(Undefined):
            return extend_program(program, [stream, table, lookup], without)
    return program


def draw_table_program(random: Random, program: Program, limits: Limits) -> Program:
    """Return a program that joins a few tables with each other again and again, and with their own groups.

    One record then reaches a join on several ways. Mostly a stream looks up the first table, so that the app cuts
    its cycles with copies. Steps that are drawn from all kinds almost never come together like this.
    """
    program = replace(program, records=favor_deletions(random, program.records, limits.without))
    topics = TABLE_TOPICS[: random.choice([1, 1, 2])]
    has_history = program.disorder_ms > 0 or random.random() < 0.2  # a lookup in disorder needs it
    steps: list[Step] = []
    for topic in topics:
        steps.append(
            draw_step(random, f"n{len(steps)}", "table", (), topic=topic, ttl_ms=None, has_history=has_history)
        )
    for number in range(limits.steps):
        names = [step.name for step in steps]
        for _ in range(ATTEMPTS_MAX):
            kind = draw_kind(random, TABLE_WEIGHTS if number else {"regroup": 2, "foreign_key": 1})
            inputs = [random.choice([names[0], names[-1], random.choice(names)]) for _ in RULES[kind].input_types]
            step = draw_step(random, f"n{len(steps)}", kind, tuple(inputs), key_type="str")
            if "how" in step.options and random.random() < 0.5:  # only an inner join drops the changes of both sides
                step = step._replace(options={**step.options, "how": "inner"})
            with contextlib.suppress(Undefined):
                steps = list(extend_program(program, [*steps, step], limits.without).steps)
                break
    if random.random() < 0.8:
        steps = add_lookup(random, program, steps, limits.without)
    return program.replace_steps(steps)


def add_lookup(random: Random, program: Program, tables: list[Step], without: Collection[str]) -> list[Step]:
    """Return the steps of `tables`, and a stream that looks up the first of them for which the model has a result."""
    stream = draw_step(random, f"n{len(tables)}", "stream", (), topic=STREAM_TOPICS[1])
    for table in tables:
        lookup = draw_step(random, f"n{len(tables) + 1}", "lookup", (stream.name, table.name), how="left")
        with contextlib.suppress(Undefined):
            return list(extend_program(program, [*tables, stream, lookup], without).steps)
    return tables


def favor_deletions(random: Random, records: Sequence[Record], without: Collection[str]) -> tuple[Record, ...]:
    """Give the tables most records and few keys, and delete these often. No record of a stream has the time of another.

    A row that wrongly stays is seen only until its key returns, so the last records delete more.
    """
    keys = [f"k{number}" for number in range(random.randint(3, KEY_COUNT))]
    time_counts = Counter(record.ms for record in records)
    changed_records = []
    for index, record in enumerate(records):
        if record.is_late or record.topic == GLOBAL_TOPIC:
            continue
        is_for_stream = record.topic == STREAM_TOPICS[1] and time_counts[record.ms] == 1
        topic = record.topic if is_for_stream or record.topic in TABLE_TOPICS else TABLE_TOPICS[0]
        deletion_chance = 0.5 if index > len(records) - len(keys) * 2 else 0.2
        is_deleted = "tombstones" not in without and not is_for_stream and random.random() < deletion_chance
        value = None if is_deleted else record.value
        changed_records.append(record._replace(topic=topic, key=random.choice(keys), value=value))
    return tuple(changed_records)


def draw_value(random: Random, features: Collection[str]) -> int | None:
    return None if "tombstones" in features and random.random() < 0.15 else random.randrange(97)


def add_step(random: Random, program: Program, without: Collection[str], *, extends_chain: bool) -> Program:
    """Return the program with one more step, and the sources that it needs. Raises Undefined if that step is no use.

    With `extends_chain`, the step must use the result of the last one.
    """
    kind = draw_kind(random, {kind: rule.weight for kind, rule in RULES.items() if rule.input_types})
    steps = list(program.steps)
    inputs = tuple(choose_input(random, steps, program, input_type) for input_type in RULES[kind].input_types)
    require(not extends_chain or program.steps[-1].name in inputs)
    steps.append(draw_step(random, f"n{len(steps)}", kind, inputs))
    return extend_program(program, steps, without)


def draw_kind(random: Random, weights: Mapping[str, int]) -> str:
    [kind] = random.choices(list(weights), weights=list(weights.values()))
    return kind


def extend_program(program: Program, steps: Sequence[Step], without: Collection[str]) -> Program:
    """Return the program with these steps, and all its records. Raises Undefined if the last step is no use."""
    candidate = program.replace_steps(steps)
    require({record.topic for record in candidate.records} == set(candidate.topics))
    relations = evaluate(candidate)
    require(not any(relation.shape in without for relation in relations.values()))
    result = relations[steps[-1].name]
    require(not isinstance(result, Stream) or 0 < len(result.rows) <= ROWS_MAX)
    return replace(program, steps=tuple(steps))


def choose_input(random: Random, steps: list[Step], program: Program, input_type: type[Relation]) -> str:
    """Return the name of a step with a result of this type. It may be a new source, which is added to `steps`.

    The last result is the most likely one, which makes chains. Using a result twice makes diamonds and self-joins.
    """
    relations = evaluate(program.replace_steps(steps))
    names = [name for name, relation in relations.items() if isinstance(relation, input_type)]
    if names and random.random() < 0.7:
        return names[-1] if random.random() < 0.6 else random.choice(names)
    kind = SOURCE_KINDS[input_type]
    if kind == "table" and program.records[0].topic == REFERENCE_TOPIC and random.random() < 0.5:
        kind = "reference_table"
    source = draw_step(random, f"n{len(steps)}", kind, inputs=())
    for step in steps:
        if step.kind == source.kind and step.options["topic"] == source.options["topic"]:
            return step.name
    steps.append(source)
    return source.name


def draw_step(random: Random, name: str, kind: str, inputs: tuple[str, ...], **fixed: Any) -> Step:
    """Return a step with random options. Those of its options that are in `fixed` get the values from there."""
    options = {option: fixed.get(option, random.choice(values)) for option, values in RULES[kind].choices.items()}
    return Step(name, kind, inputs, options, is_shown=bool(inputs) and random.random() < 0.3)
