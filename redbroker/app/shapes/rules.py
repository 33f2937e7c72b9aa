"""Compares the nodes of a sender with those of a reader.

A pair is safe only if a rule proves it, and breaks only if there is a value that shows it. All else is unknown.
"""

import functools
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from redbroker.app.shapes.examples import Examples, accepts, find_lengths
from redbroker.app.shapes.scalars import ALWAYS_STRINGS, EXAMPLE_LENGTH_MAX, always_fits, list_samples
from redbroker.app.shapes.shape import NULL, Field, Node, Shape

STEPS_MAX = 100_000
PROBLEMS_MAX = 20
SHOWN_LENGTH_MAX = 60
SEQUENCES = ("list", "set", "tuple")
VALIDATORS = ("checked", "converted")

FindingKind = Literal[
    "missing",  # the reader needs a field that the sender lacks
    "may_be_missing",  # the reader needs a field that the sender may leave out
    "takes_default",  # the reader no longer gets a field, and silently takes its default
    "may_take_default",  # the reader takes a default, and it is not known whether it has got the field so far
    "forbidden",  # the reader rejects a field that it does not know
    "rejected",  # the reader rejects a value
    "renamed",  # a type of event or an answer seems to get a name that the other side does not know
    "deleted",  # a group needs records that its topic no longer has. It is the only break without an example
    "unknown",  # anything else that is not proven to be safe
]
"""What was found. Verdicts depend only on this, so the sentence beside it can be reworded freely."""
UNCERTAIN_KINDS: tuple[FindingKind, ...] = ("may_take_default", "unknown")
"""These make a verdict "unknown". Each other kind is a break."""
AVOIDABLE_KINDS: tuple[FindingKind, ...] = ("rejected", "may_be_missing")
"""The breaks that a sender's code can avoid without a change of its type: it need not send such a value."""


class TooManySteps(Exception):
    """The comparison would take too long."""


@dataclass(frozen=True)
class Problem:
    """A finding within a node. `example` is a value of that node, and `owner` the record where `path` begins."""

    kind: FindingKind
    sentence: str
    example: Any = None
    path: tuple[str, ...] = ()
    owner: str = ""
    key_sentence: str = ""
    """The sentence for the case that the node is the key of a dict, if that needs other words."""

    @property
    def is_break(self) -> bool:
        return self.kind not in UNCERTAIN_KINDS


MAYBE_SENT = "is missing, and may have been sent so far"
NOT_PROVEN = Problem("unknown", "has another type in the reader, which may not accept all its values")
READERS_VALIDATOR = Problem("unknown", "has a custom validator in the reader")


class Rules:
    """One comparison of two shapes. `compare` explains `earlier`."""

    def __init__(self, written: Shape, read: Shape, earlier: Sequence[Shape] | None) -> None:
        self._written = written
        self._read = read
        self._earlier = None if earlier is None else [Rules(shape, read, ()) for shape in earlier]
        self._problems: dict[tuple[int, int], list[Problem]] = {}  # by the ids of both nodes
        self._reused_pairs: set[tuple[int, int]] = set()
        self._supplied_fields: set[int] = set()  # the ids of the reader's fields that the sender has
        self._lacking_fields: set[int] = set()  # and of those that it lacks
        self._examples: dict[int, Any] = {}  # by the id of the sender's node
        self._steps = 0

    def find_problems(self, *, checks_none: bool = False) -> list[Problem]:
        """Return up to `PROBLEMS_MAX` problems, with the breaks first. Raises TooManySteps."""
        root = self._written.nodes[0]
        if root.kind != "union" or checks_none:
            return self._compare(root, self._read.nodes[0])
        # A whole value of None is not written as JSON, and each decoder passes it on.
        members = [member for member in self._list_written(root) if member != NULL]
        return _keep_worst([problem for member in members for problem in self._compare(member, self._read.nodes[0])])

    def _list_written(self, node: Node) -> list[Node]:
        return [self._written.nodes[child] for child in node.children]

    def _list_read(self, node: Node) -> list[Node]:
        return [self._read.nodes[child] for child in node.children]

    def _build_example(self, node: Node) -> Any:
        if id(node) not in self._examples:
            self._count_steps(100)
            self._examples[id(node)] = Examples(self._written).build(node)
        return self._examples[id(node)]

    def _build_sized(self, node: Node, length: int, first: tuple[Any, ...] = ()) -> Any:
        self._count_steps(20 + length)
        return Examples(self._written).build_sized(node, length, first)

    def _count_steps(self, count: int) -> None:
        self._steps += count
        if self._steps > STEPS_MAX:
            raise TooManySteps

    def _compare(self, written: Node, read: Node) -> list[Problem]:
        """Return the problems of a pair. Where a recursive type meets the same pair again, it is assumed to fit."""
        self._count_steps(1)
        pair = (id(written), id(read))
        if pair in self._problems:
            self._reused_pairs.add(pair)
            return self._problems[pair]
        self._reused_pairs.discard(pair)
        self._problems[pair] = []
        known_count = len(self._problems)
        problems = _keep_worst(self._apply_rule(written, read))
        if problems and pair in self._reused_pairs:  # the assumption was wrong, and so may be what was found safe since
            for later_pair in list(self._problems)[known_count:]:
                if not self._problems[later_pair]:
                    del self._problems[later_pair]
        self._problems[pair] = problems
        return problems

    def _apply_rule(self, written: Node, read: Node) -> list[Problem]:
        """Return why the reader's node may not accept a value of the sender's, by the first rule that applies.

        An empty list means that it is proven safe. "text" is a whole value that is not JSON, and "values" are
        constants. A custom validator runs before a "converted" node, and after a "checked" one.
        """
        if read.kind == "unknown":
            return [Problem("unknown", f"cannot be compared: in the reader, {read.name}")]
        if "text" in (written.kind, read.kind):
            return [] if written.kind == read.kind else [NOT_PROVEN]
        if read.kind == "any" or self._has_same_validator(written, read):
            return []
        if written.kind == "unknown":
            return [Problem("unknown", f"cannot be compared: in the sender, {written.name}")]
        if written.kind == "union":
            return [problem for member in self._list_written(written) for problem in self._compare(member, read)]
        # The sender's own validator may exclude a value that the reader rejects, so that is no certain break.
        if written.kind in VALIDATORS:
            return list(map(_doubt_value, self._compare(self._list_written(written)[0], read)))
        if read.kind == "converted":
            return [READERS_VALIDATOR]
        if read.kind == "checked":
            return [*self._compare(written, self._list_read(read)[0]), READERS_VALIDATOR]
        if written.kind == "values" or (written.kind, written.name) == ("scalar", "bool"):
            return self._compare_constants(written.values or (False, True), read)
        if read.kind == "union":
            return self._compare_with_union(written, read)
        if written.kind == "any":
            return [Problem("unknown", "has no type in the sender")]
        if written.kind in SEQUENCES and read.kind in SEQUENCES:
            return self._compare_lengths(written, read) + self._compare_items(written, read)
        match written.kind, read.kind:
            case "scalar", "scalar" if always_fits(written, read):
                return []
            case "record", "record":
                return [replace(problem, owner=written.name) for problem in self._compare_records(written, read)]
            case "record", "dict" if self._takes_each_key(read) and not read.limits and written.extra != "allow":
                item = self._list_read(read)[1]
                return [problem for field in written.fields for problem in self._compare_field(written, field, item)]
            case "dict", "dict":
                return self._compare_lengths(written, read) + self._compare_entries(written, read)
        return self._find_rejected_value(written, read)

    def _has_same_validator(self, written: Node, read: Node) -> bool:
        """Return whether the reader, or a member of its union, gives the same values to the same validator."""
        if written.kind != "checked":
            return False
        if read.kind == "union":
            return any(self._has_same_validator(written, member) for member in self._list_read(read))
        return self._is_same(written, read)

    def _is_same(self, written: Node, read: Node) -> bool:
        """Return whether two nodes certainly decode to equal values. That is never so for classes.

        The name of a "checked" node is the digest of its validator. Without one, the validator may do anything.
        """
        self._count_steps(1)
        if written.kind in ("unknown", "converted", "record") or (written.kind == "checked" and not written.name):
            return False
        if written.kind == "values" and written != NULL:  # the same constants may be members of different enums
            return False
        if replace(written, children=()) != replace(read, children=()) or len(written.children) != len(read.children):
            return False
        return all(map(self._is_same, self._list_written(written), self._list_read(read)))

    # --- single values -------------------------------------------------------------------------------------------

    def _compare_constants(self, values: Sequence[Any], read: Node) -> list[Problem]:
        """Return a break for each of the sender's constants that the reader rejects, and a doubt if any is unsure."""
        self._count_steps(len(values) * len(read.values) // 100)
        results = [(value, accepts(self._read, read, value)) for value in values]
        problems = [_reject(value) for value, result in results if result is False]
        if any(result is None for _, result in results):
            problems.append(NOT_PROVEN)
        return problems

    def _find_rejected_value(self, written: Node, read: Node) -> list[Problem]:
        samples = list_samples(written, read) if written.kind == "scalar" else [self._build_example(written)]
        for sample in samples:
            if accepts(self._read, read, sample) is False:
                return [_reject(sample)]
        return [NOT_PROVEN]

    # --- unions --------------------------------------------------------------------------------------------------

    def _compare_with_union(self, written: Node, read: Node) -> list[Problem]:
        """Return the problems of a sender's node with a reader's union. It is safe if one member always fits.

        If the members have a tag, which is a constant field that names their type, the sender's tag selects the
        candidates. If none fits, the problems are those of the most similar one. They are breaks only if all other
        members certainly reject their example, too.
        """
        members = self._list_read(read)
        candidates = members
        if written.kind == "record" and (tag_fields := self._find_tag_fields(read)):
            keys = {key for field in tag_fields.values() for key in field.keys}
            tag = next((field for field in written.fields if field.keys[0] in keys and field.required), None)
            if tag is None:
                return [self._describe_missing_tag(written, read, next(iter(tag_fields.values())))]
            tags = self._written.nodes[tag.node].values
            named_ids = [key for key, field in tag_fields.items() if set(tags) & {*self._read.nodes[field.node].values}]
            candidates = [member for member in members if id(member) in named_ids] or members
            if tags and not named_ids and accepts(self._read, read, self._build_example(written)) is False:
                return [self._nest_in_record(written, tag, _reject(tags[0]))]
        elif read.name and written.kind in ("record", "dict"):  # the union needs a tag, which cannot be compared
            return [NOT_PROVEN]
        candidates = sorted(candidates, key=lambda member: _rank_member(written, member))
        if any(not self._compare(written, member) for member in candidates):
            return []
        others = [member for member in members if member is not candidates[0]]
        problems = []
        for problem in self._compare(written, candidates[0]):
            self._count_steps(len(others))
            is_rejected = all(accepts(self._read, other, problem.example) is False for other in others)
            if problem.is_break and not is_rejected:
                sentence = "may be read as another member of a union"
                problem = replace(problem, kind="unknown", sentence=sentence, key_sentence="")
            problems.append(problem)
        return problems

    def _find_tag_fields(self, union: Node) -> dict[int, Field]:
        """Return the field that shows the type of a record in a union, by the id of each member. Empty if none does.

        It is a field that all records have, with different constants in each. `union.name` is its name, if that is
        declared.
        """
        constant_fields = {}
        self._count_steps(len(union.children) // 10)
        for member in self._list_read(union):
            record = member
            while record.kind in VALIDATORS:
                self._count_steps(1)
                record = self._list_read(record)[0]
            if record.kind == "record":
                fields = [field for field in record.fields if self._read.nodes[field.node].kind == "values"]
                constant_fields[id(member)] = {field.name: field for field in fields}
        if len(constant_fields) < 2 and not union.name:
            return {}
        for name in [union.name] if union.name else next(iter(constant_fields.values())):
            tag_fields = {key: fields[name] for key, fields in constant_fields.items() if name in fields}
            tags = [tag for field in tag_fields.values() for tag in self._read.nodes[field.node].values]
            if len(tag_fields) == len(constant_fields) and len(set(tags)) == len(tags):
                return tag_fields
        return {}

    def _describe_missing_tag(self, written: Node, union: Node, tag: Field) -> Problem:
        example = self._build_example(written)
        problem = Problem("missing", "is missing", example, (tag.keys[0],), written.name)
        if union.name or accepts(self._read, union, example) is False:
            return problem
        return replace(problem, kind="unknown", sentence="is missing, so the reader has to guess the type")

    # --- containers ----------------------------------------------------------------------------------------------

    def _compare_lengths(self, written: Node, read: Node) -> list[Problem]:
        """Return a break if the sender's container can be shorter or longer than the reader allows.

        A break needs an example. So it is only "not proven" if none can be built, or if a reader's set may change the
        length by dropping duplicates.
        """
        least, most = find_lengths(written)
        least_read, most_read = find_lengths(read)
        if least < least_read:
            length = least
        elif most > most_read:
            length = max(least, int(most_read) + 1)
        else:
            may_lose_duplicates = read.kind == "set" and least_read > 1 and written.kind != "set"
            return [NOT_PROVEN] if may_lose_duplicates else []
        if length > EXAMPLE_LENGTH_MAX or (read.kind == "set" and length > most_read and written.kind != "set"):
            return [NOT_PROVEN]
        example = self._build_sized(written, length)
        if len(example) != length:
            return [NOT_PROVEN]
        return [Problem("rejected", f"can have a length of {length:,}, which the reader rejects", example)]

    def _compare_items(self, written: Node, read: Node) -> list[Problem]:
        """Compare the items of two lists, sets or tuples. Each problem gets a whole container as its example.

        That is a value of the sender with the failing item at its position.
        """
        written_items = self._list_written(written)
        read_items = self._list_read(read)
        if read.kind == "set" and not self._is_hashable(read_items[0]):
            return [NOT_PROVEN]
        if not (written_items and read_items) or find_lengths(written)[1] == 0:
            return []
        # A tuple has a type for each position. Repeat the single item type of the other side to match it.
        if written.kind != "tuple":
            written_items *= len(read_items)
        elif read.kind != "tuple":
            read_items *= len(written_items)
        problems = []
        for position, (item, read_item) in enumerate(zip(written_items, read_items, strict=False)):
            for problem in self._compare(item, read_item):
                length = min(max(find_lengths(written)[0], position + 1), EXAMPLE_LENGTH_MAX)
                example = self._build_sized(written, length, (problem.example,))
                if written.kind == "tuple":
                    example[position] = problem.example
                elif position >= min(len(example), find_lengths(written)[1]):
                    continue  # the lengths differ, too
                else:
                    example.insert(position, example.pop(0))
                problems.append(replace(problem, example=example))
        return problems

    def _is_hashable(self, item: Node) -> bool:
        """Return whether the reader can certainly put its items into a set."""
        if item.kind in ("union", "tuple", "checked"):
            return all(self._is_hashable(part) for part in self._list_read(item))
        return item.kind in ("scalar", "values")

    def _takes_each_key(self, read: Node) -> bool:
        key = self._list_read(read)[0]
        return key.kind == "any" or (key.kind, key.name, key.limits) == ("scalar", "str", {})

    def _compare_entries(self, written: Node, read: Node) -> list[Problem]:
        """Compare the keys and the values of two dicts. Each problem gets a whole dict as its example."""
        key, item = self._list_written(written)
        read_key, read_item = self._list_read(read)
        length = min(max(find_lengths(written)[0], 1), EXAMPLE_LENGTH_MAX)
        problems = []
        for problem in [] if self._takes_each_key(read) else self._compare_keys(key, read_key):
            example = self._build_sized(written, length, (problem.example,))
            problems.append(replace(problem, sentence=problem.key_sentence or problem.sentence, example=example))
        for problem in self._compare(item, read_item):
            example = self._build_sized(written, length)
            example[next(iter(example))] = problem.example
            problems.append(replace(problem, example=example))
        return problems

    def _compare_keys(self, written: Node, read: Node) -> list[Problem]:
        """Compare the keys of two dicts. JSON makes a string of each, so the rules for values hold only for some."""
        are_same_scalar = written.kind == read.kind == "scalar" and written.name == read.name
        if are_same_scalar or (_is_string(written) and _is_string(read)):
            return self._compare(written, read)
        if self._is_same(written, read):
            return []
        # Of other types, only a rejected sample "a" proves a break: it is the same as a key and as a value.
        return [problem for problem in self._compare(written, read) if problem.example == "a"] or [NOT_PROVEN]

    # --- records -------------------------------------------------------------------------------------------------

    def _compare_records(self, written: Node, read: Node) -> Iterator[Problem]:
        """Yield the problems of each field of the reader, and then those of the sender's fields that it does not take.

        Also store which of the reader's fields the sender has. `_supplies` reads that if this sender is an earlier
        version.
        """
        self._count_steps(len(read.fields) // 10)
        written_fields = {field.keys[0]: field for field in written.fields}
        used_keys: set[str] = set()
        for field in read.fields:
            # A reader's field can have several keys, and takes the first that is there. So each counts, up to one that
            # is always written.
            sources = [written_fields[key] for key in field.keys if key in written_fields]
            is_always_written = False
            for source in sources:
                yield from self._compare_field(written, source, self._read.nodes[field.node])
                is_always_written = source.required
                if is_always_written:
                    break
            used_keys.update(source.keys[0] for source in sources[:1])
            (self._supplied_fields if sources else self._lacking_fields).add(id(field))
            path = (field.keys[0],)
            if field.required and not sources:
                yield Problem("missing", "is missing", self._build_example(written), path)
            elif field.required and not is_always_written:
                yield Problem("may_be_missing", "can be missing", self._build_example(written), path)
            elif not sources:
                yield from self._check_default(written, field)
        for key, source in written_fields.items():
            if key not in used_keys:
                yield from self._check_extra_field(written, source, read)
        if written.extra == "allow":
            yield from self._check_open_record(written, read)

    def _compare_field(self, record: Node, field: Field, read: Node) -> list[Problem]:
        problems = self._compare(self._written.nodes[field.node], read)
        return [self._nest_in_record(record, field, problem) for problem in problems]

    def _nest_in_record(self, record: Node, field: Field, problem: Problem) -> Problem:
        """Return the problem of a field as one of its record."""
        key = field.keys[0]
        example = self._build_example(record) | {key: problem.example} if problem.is_break else None
        return replace(problem, example=example, path=(key, *problem.path), owner=record.name)

    def _check_default(self, written: Node, field: Field) -> Iterator[Problem]:
        """Yield a problem unless a reader's field with a default, which the sender lacks, has never been sent.

        `_earlier` has the comparisons of earlier versions of the sender with this reader. If it is None, they are not
        known, and the field counts as sent.
        """
        path = (field.keys[0],)
        if self._earlier is None or any(rules._supplies(field) for rules in self._earlier):
            sentence = "is missing, so the reader silently takes its default"
            yield Problem("takes_default", sentence, self._build_example(written), path)
        elif any(rules._supplies(field) is None for rules in self._earlier):
            yield Problem("may_take_default", MAYBE_SENT, path=path)

    @functools.cached_property
    def _own_problems(self) -> list[Problem]:
        return self.find_problems()

    def _supplies(self, field: Field) -> bool | None:
        """Return whether the sender has a field of the reader. None if that is not known."""
        problems = self._own_problems  # runs the comparison once, which fills both sets
        if id(field) in self._supplied_fields:
            return True
        if id(field) in self._lacking_fields:
            return False
        # The comparison has not reached the field. It may be within a part that could not be compared.
        return False if all(problem.is_break for problem in problems) else None

    def _check_extra_field(self, written: Node, field: Field, read: Node) -> Iterator[Problem]:
        """Yield the problems of a field that the reader does not take for one of its own."""
        is_other_name = any(field.keys[0] in read_field.keys for read_field in read.fields)
        if read.extra == "allow":
            yield from self._compare_field(written, field, self._list_read(read)[0])
        elif read.extra == "forbid" and is_other_name:
            yield Problem("unknown", "is a second name of a field, and the reader forbids extra ones", path=field.keys)
        elif read.extra == "forbid":
            value = self._build_example(self._written.nodes[field.node])
            problem = Problem("forbidden", "is not known to the reader, which rejects extra fields", value)
            yield self._nest_in_record(written, field, problem)

    def _check_open_record(self, written: Node, read: Node) -> Iterator[Problem]:
        """Yield the problems of the fields that a sender can add without declaring them."""
        declared_keys = {field.keys[0] for field in written.fields}
        targets = [self._read.nodes[field.node] for field in read.fields if field.keys[0] not in declared_keys]
        extra = self._list_written(written)[0]
        if read.extra == "forbid" or any(self._compare(extra, target) for target in targets + self._list_read(read)):
            yield Problem("unknown", "can have fields that the sender does not declare")


def _reject(value: Any) -> Problem:
    text = json.dumps(value)
    if len(text) > SHOWN_LENGTH_MAX:
        text = text[:SHOWN_LENGTH_MAX] + "…"
    rejection = f"{text}, which the reader rejects"
    return Problem("rejected", f"can be {rejection}", value, key_sentence=f"can have the key {rejection}")


def _doubt_value(problem: Problem) -> Problem:
    """Return a problem of a sender whose own validator may exclude the example."""
    if problem.kind not in AVOIDABLE_KINDS:
        return problem
    doubt = ", unless the sender's own code prevents that"
    key_sentence = problem.key_sentence + doubt if problem.key_sentence else ""
    return replace(problem, kind="unknown", sentence=problem.sentence + doubt, key_sentence=key_sentence)


def _keep_worst(problems: list[Problem]) -> list[Problem]:
    """Return up to `PROBLEMS_MAX` different problems, with the breaks first."""
    distinct = {(problem.owner, problem.path, problem.kind, problem.sentence): problem for problem in problems}
    return sorted(distinct.values(), key=lambda problem: not problem.is_break)[:PROBLEMS_MAX]


def _rank_member(written: Node, member: Node) -> tuple[bool, ...]:
    """Return the key that sorts the member of a union first which is most likely meant for `written`."""
    return (member == NULL, member.kind != written.kind, member.name != written.name)


def _is_string(node: Node) -> bool:
    if node.kind == "values":
        return all(isinstance(value, str) for value in node.values)
    return node.kind == "scalar" and node.name in ("str", *ALWAYS_STRINGS)
