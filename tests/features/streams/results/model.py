"""The promised results of a program: what the relational query over its whole input returns.

The rule of each step says when its result is promised, and computes it with `operations.py`.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

from redbroker import WindowedKey
from tests.features.streams.results import joins, streams, tables, windows  # noqa: F401  (they fill `RULES`)
from tests.features.streams.results.program import END_MS, Program
from tests.features.streams.results.relations import Relation, Stream, Table, require
from tests.features.streams.results.rules import RULES, Scope

Rows = Counter[tuple[str | None, int | None]]
"""How often each pair of key and value occurs. Keys are strings, as in a topic."""


class Result(NamedTuple):
    """Something that users see of a step.

    reader   `read_stream` for all records of the topic `name`, `read_table` for its last record of each key,
             `read_store` for the store `name`
    """

    step: str
    reader: str
    name: str


def evaluate(program: Program) -> dict[str, Relation]:
    """Return the relation of each step, by name. Raises Undefined if the promise allows several results."""
    check_late_records(program)
    relations: dict[str, Relation] = {}
    for step in program.steps:
        inputs = [relations[name] for name in step.inputs]
        rule = RULES[step.kind]
        require(all(map(isinstance, inputs, rule.input_types)))
        relation = rule.evaluate(Scope(program, step.name), *inputs, **step.options)
        relation.name = step.name
        relation.shape = relation.shape or step.kind
        relation.is_delayed |= any(source.is_delayed for source in inputs)
        if inputs:
            relation.origins = frozenset().union(*(source.origins for source in inputs))
        else:
            relation.origins = frozenset([step.options["topic"]])
        relations[step.name] = relation
    return relations


def check_late_records(program: Program) -> None:
    """Raise Undefined unless each late record follows a record with the same topic and key that is in time.

    Only then is it late for sure, however the records are spread over partitions.
    """
    keys_in_time = set()
    for record in program.records:
        if record.is_late:
            require((record.topic, record.key) in keys_in_time)
        else:
            keys_in_time.add((record.topic, record.key))


def compute_results(program: Program) -> dict[Result, Rows]:
    """Return all that the app must show once it has processed its input."""
    results = {}
    for name, relation in evaluate(program).items():
        if relation.late_topic is not None:
            late_pairs = [(row.key, row.value) for row in relation.late_rows]
            results[Result(name, "read_stream", relation.late_topic)] = count_rows(late_pairs)
        if isinstance(relation, Stream) and name in program.outputs:
            results[Result(name, "read_stream", name)] = count_rows((row.key, row.value) for row in relation.rows)
        if isinstance(relation, Table):
            rows = count_rows(relation.get_rows(END_MS).items())
            if name in program.outputs:
                results[Result(name, "read_table", name)] = rows
            if relation.store is not None:
                results[Result(name, "read_store", relation.store)] = rows
    return results


def count_late_rows(program: Program) -> int:
    """Return how many records the app must count as late."""
    return sum(len(relation.late_rows) for relation in evaluate(program).values())


def count_rows(pairs: Iterable[tuple[Any, int | None]]) -> Rows:
    return Counter((format_key(key), value) for key, value in pairs)


def format_key(key: Any) -> str | None:
    """Return a key as a topic has it."""
    if isinstance(key, WindowedKey):
        return f"{key.key}@{key.start_ms}/{key.end_ms}"
    return None if key is None else str(key)
