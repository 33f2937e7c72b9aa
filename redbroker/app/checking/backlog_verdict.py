"""Gives the records that wait for a group or a queue their verdict. There is no I/O here."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import TYPE_CHECKING, Any

from redbroker.app.checking.backlog import parse_object
from redbroker.app.checking.deploy_order import advise_rename
from redbroker.app.checking.findings import select_matching
from redbroker.app.checking.parties import get_shape
from redbroker.app.checking.renames import ONE_BY_ONE, find_renamed, list_tags
from redbroker.app.checking.results import Result, name_reader
from redbroker.app.shapes.compare import Finding, decide_verdict
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.app.checking.backlog import Backlog
    from redbroker.app.checking.disclosure import Disclosure
    from redbroker.app.checking.parties import Party, TopicParties
    from redbroker.app.shapes.shape import Node, Shape
    from redbroker.client.types import ConsumerRecord

SHOWN_FAILURES_MAX = 3
ORDER = "Accept their form, too, or deploy when they are handled."


def judge_backlog(backlog: Backlog, parties: TopicParties | None, disclosure: Disclosure) -> Result:
    """Return the result for a backlog. `parties` is None if the cluster has no declarations.

    It breaks if a record cannot be decoded, or loses a field. Otherwise it is unknown if some records were not read. A
    break also gets advice on the order of deploys.
    """
    first_records: dict[str, ConsumerRecord] = {}
    for record, error in backlog.undecodable:
        first_records.setdefault(disclosure.describe_failure(record, error), record)
    findings = []
    for reason, record in list(first_records.items())[:SHOWN_FAILURES_MAX]:
        example = disclosure.read_example(record)
        findings.append(Finding(backlog.name_record(record), "rejected", f"fails: {reason}", example))
    old_readers = []
    new_readers = []
    if parties is not None:
        old_readers = [party for party in parties.readers if party.is_own and party.group == backlog.group]
        new_readers = [party for party in parties.new_readers if party.group == backlog.group]
    if not backlog.is_queue:
        findings += _find_lost_fields(backlog, old_readers, new_readers, disclosure)
        findings += _find_skipped_events(backlog, old_readers, new_readers, disclosure)
    findings += [Finding("Some records", "unknown", f"cannot be read: {problem}") for problem in backlog.problems]
    if backlog.is_cut or (backlog.has_more_delayed and not backlog.is_queue):
        findings.append(Finding("Further records", "unknown", "wait. Raise --records to decode them"))
    if backlog.has_more_delayed and backlog.is_queue:
        findings.append(Finding("Further delayed jobs", "unknown", "wait. Only those that are due last were decoded"))
    verdict = decide_verdict(findings)
    reader = name_reader(backlog.group, is_queue=backlog.is_queue)
    waiting = format_count(backlog.decoded_count, "waiting job" if backlog.is_queue else "waiting record")
    if backlog.undecodable:
        summary = f"{reader} of this app cannot read {len(backlog.undecodable):,} of {waiting}"
    elif any(finding.kind == "renamed" for finding in findings):
        summary = f"{reader} of this app skips waiting records"
    elif verdict == "breaks":
        summary = f"{reader} of this app loses a field of waiting records"
    elif backlog.decoded_count:
        summary = f"{reader} of this app can read {waiting}"
    else:
        summary = f"nothing waits for {reader}" if verdict == "safe" else f"it is not known what waits for {reader}"
    result = Result(verdict, "backlog", backlog.topic, backlog.group, "", summary, tuple(findings))
    if verdict != "breaks":
        return result
    return replace(result, order=ORDER, steps=advise_rename(old_readers, new_readers[0]) if new_readers else ())


def _find_skipped_events(
    backlog: Backlog, old_readers: Sequence[Party], new_readers: Sequence[Party], disclosure: Disclosure
) -> list[Finding]:
    """Return the types of waiting events that the deployed version handles, and the new one may know by another tag."""
    findings: dict[str, Finding] = {}
    tag_fields = {read.tag_field for party in old_readers for read in party.types if read.tags}
    for record, tag_field in product(backlog.samples.values(), tag_fields):
        waiting_tags = {str(parse_object(record).get(tag_field))}
        for tag, new_tags in find_renamed(list_tags(old_readers), list_tags(new_readers), waiting_tags).items():
            sentence = f"is {tag}, which is no longer handled, while {new_tags} is new. {ONE_BY_ONE}"
            example = disclosure.read_example(record)
            findings.setdefault(tag, Finding(backlog.name_record(record), "renamed", sentence, example))
    return list(findings.values())


def _find_lost_fields(
    backlog: Backlog, old_readers: Sequence[Party], new_readers: Sequence[Party], disclosure: Disclosure
) -> list[Finding]:
    """Return the fields that take a default, though the deployed version may find their value in a waiting record.

    `old_readers` are the deployed versions of the group, and `new_readers` the one that is checked. Such a record
    decodes without an error, so a renamed field would lose its value silently.
    """
    findings: dict[str, Finding] = {}
    for record in backlog.samples.values():
        value = parse_object(record)
        for read in [declaration for party in new_readers for declaration in party.types]:
            for node in _select_classes(get_shape(read), value):
                old_shapes = map(get_shape, select_matching(read, old_readers))
                old_classes = [old for shape in old_shapes for old in _select_classes(shape, value)]
                for name, explanation in _explain_defaults(node, old_classes, value):
                    sentence = f"takes its default, because {backlog.name_record(record, article='a')} {explanation}"
                    path = f"{node.name}.{name}"
                    findings.setdefault(path, Finding(path, "takes_default", sentence, disclosure.read_example(record)))
    return list(findings.values())


def _explain_defaults(node: Node, old_classes: Sequence[Node], value: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each field of the class `node` that takes its default, though `value` may have it under another key.

    Each item is the name of the field, and words for what the value has instead. `old_classes` are those with which the
    deployed version reads the value.
    """
    # Without tags, a value selects all classes of a union. The fields of the others are not this one's to lose.
    predecessors = [old_class for old_class in old_classes if old_class.name == node.name] or old_classes
    old_fields = [field for old_class in predecessors for field in old_class.fields]
    read_keys = {key for field in node.fields for key in field.keys}
    dropped_keys = {key for field in old_fields for key in field.keys if key in value} - read_keys
    for field in node.fields:
        if field.required or any(key in value for key in field.keys):
            continue
        namesakes = [old for old in old_fields if old.name == field.name or set(old.keys) & set(field.keys)]
        if old_keys := [key for old in namesakes for key in old.keys if key in value]:
            yield field.name, f"has it as {min(old_keys)}"
        elif dropped_keys and not namesakes:
            yield field.name, f"lacks it, and has {min(dropped_keys)}, which is no longer read"


def _select_classes(shape: Shape, value: dict[str, Any]) -> list[Node]:
    """Return the class of a shape, or the classes of its union, unless a constant shows that a value has another."""
    root = shape.nodes[0]
    classes = []
    for node in [shape.nodes[index] for index in root.children] if root.kind == "union" else [root]:
        constants = {field.keys[0]: shape.nodes[field.node].values for field in node.fields}
        if all(value[key] in values for key, values in constants.items() if values and key in value):
            classes.append(node)
    return classes
