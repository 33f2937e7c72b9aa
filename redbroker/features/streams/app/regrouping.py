"""Refuses a new version that gives a stored example another key. `run/key_examples.py` says what examples are.

Only that counts as proof. If an example cannot be found any more, or a function raises for it, it says nothing.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

from redbroker.base.errors import KafkaError
from redbroker.engine.log.reading import Read
from redbroker.features.streams.app.leftovers import list_task_keys
from redbroker.features.streams.plan.continuation import build_refusal
from redbroker.features.streams.plan.groupings import Grouping, list_groupings
from redbroker.features.streams.run.functions import copy_if_mutable
from redbroker.features.streams.run.key_examples import (
    Encoded,
    Example,
    call_function,
    compute_hash,
    compute_outcome,
    encode_input,
    get_step,
    list_fields,
)
from redbroker.features.streams.run.tasks.parked_records import decode_stored_batch

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan

TASKS_MAX = 8
"""The examples of so many tasks are checked for each store."""
SEARCHED_RECORDS = 100
"""So many records are searched from the offset of an example on."""
READ_BYTES = 256 << 10


async def check_groupings(engine: Engine, plan: Plan) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a store has keys that the functions of the plan would not make any more."""
    for grouping in list_groupings(plan):
        for partition, examples in await _load_examples(engine, plan, grouping):
            if grouping.source is None:
                _check_rows(plan, grouping, examples)
            else:
                await _check_records(engine, plan, grouping, partition, examples)


async def _load_examples(engine: Engine, plan: Plan, grouping: Grouping) -> list[tuple[int, list[Example]]]:
    """Return the partitions and examples of the first tasks that have any."""
    [subtopology] = [part for part in plan.subtopologies if grouping.steps[0] in part.nodes]
    [part] = [part for part in plan.stored.parts if part.name == subtopology.name]
    found = []
    for partition, keys in enumerate(list_task_keys(engine, plan.stored, part)):
        values = await engine.storage.call(keys.task, "HMGET", keys.task, *list_fields(grouping))
        if examples := [Example.decode(value) for value in values if value]:
            found.append((partition, examples))
        if len(found) == TASKS_MAX:
            break
    return found


def _check_rows(plan: Plan, grouping: Grouping, examples: Sequence[Example]) -> None:
    """Raise if a row gets another key. Its next change would then not leave the group that it was added to.

    That is also so if only a constant or a helper has changed, so rows are checked at each start.
    """
    for example in examples:
        encoded = example.key.encode("latin-1"), example.value.encode("latin-1")
        if example.fingerprint == grouping.fingerprint and _has_other_key(grouping, encoded, example):
            _refuse(plan, grouping, "a stored row", alternative="undo this, or ")


async def _check_records(
    engine: Engine, plan: Plan, grouping: Grouping, partition: int, examples: Sequence[Example]
) -> None:
    """Raise if a changed key function gives a record another key.

    An unchanged one may do that, for example because it reads the clock. Only one version of Python can show a change.
    """
    assert grouping.source is not None
    python, _, code = grouping.fingerprint.partition(" ")
    by_offset: dict[int, dict[str, Example]] = {}
    for example in examples:
        earlier_python, _, earlier_code = example.fingerprint.partition(" ")
        if example.offset >= 0 and earlier_python == python and earlier_code != code:
            by_offset.setdefault(example.offset, {})[example.value] = example
    for offset, missing in by_offset.items():
        for record in await _read_records(engine, grouping.source.topic, partition, offset):
            for encoded in _repeat_until_grouping(grouping, record):
                found = missing.pop(compute_hash(encoded), None)
                if found and _has_other_key(grouping, encoded, found):
                    subject = f"the record {record.topic}:{partition}:{record.offset}"
                    _refuse(plan, grouping, subject, "undo this, or let it begin anew with another store=…, or ")
            if not missing:
                break
        if missing:  # an earlier function has changed, or the records are deleted. Searching more would only take time
            return


def _has_other_key(grouping: Grouping, encoded: Encoded, example: Example) -> bool:
    return compute_outcome(grouping, encoded) not in (None, example.outcome)


async def _read_records(engine: Engine, name: str, partition: int, offset: int) -> list[ConsumerRecord]:
    """Return up to `SEARCHED_RECORDS` records from an offset on; none if the topic does not have it any more."""
    topic = await engine.topics.find(name)
    if topic is None:
        return []
    [result] = await engine.log.read([Read(topic, partition, offset, READ_BYTES)], max_bytes=READ_BYTES)
    if isinstance(result, KafkaError):
        if result.retriable:
            raise result
        return []
    records = [record for stored in result.batches for record in decode_stored_batch(stored, name, partition)]
    return [record for record in records if record.offset >= offset][:SEARCHED_RECORDS]


def _repeat_until_grouping(grouping: Grouping, record: ConsumerRecord) -> list[Encoded]:
    """Return the inputs that a grouping gets from a record; none if a function raises."""
    assert grouping.source is not None
    with suppress(Exception):
        pairs = [(grouping.source.key.decode(record.key), grouping.source.value.decode(record.value))]
        for node in grouping.before:
            pairs = [result for key, value in pairs for result in _repeat_step(node, key, value)]
        inputs = [encode_input(grouping, key, value) for key, value in pairs]
        return [encoded for encoded in inputs if encoded]
    return []


def _repeat_step(node: Node, key: Any, value: Any) -> list[tuple[Any, Any]]:
    """Return the keys and values that a node makes of one record. The function of `peek` is not called."""
    if node.operation == "peek":
        return [(key, value)]
    result = call_function(get_step(node).function, key, value)
    if node.operation == "filter":
        return [(key, value)] if result else []
    if node.operation == "flat_map":
        return [(key, copy_if_mutable(item)) for item in result]  # a generator may change an item later
    if node.operation == "select_key":
        return [(result, value)]
    return [(key, result)]


def _refuse(plan: Plan, grouping: Grouping, subject: str, alternative: str) -> NoReturn:
    argument = "on=" if grouping.store.operation == "answer" else "group_by"
    changed = "key" if grouping.store.summand is None else "key or amount"
    problem = (
        f"{argument} gives {subject} another {changed} than before, so {grouping.store.state_name!r} would mix the"
        " results of both versions"
    )
    raise build_refusal(plan.stored.id, problem, alternative)
