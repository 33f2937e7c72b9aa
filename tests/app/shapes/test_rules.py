"""Draws a type, changes it, and lets the real encoder and decoder judge the verdict."""

import dataclasses
import functools
import operator
from collections import Counter
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.app.shapes.referee import judge

pytestmark = pytest.mark.slow

LIBRARIES = ("dataclass", "pydantic", "msgspec")
NAMES = ("a", "b", "c", "d")
TEXTS = st.text("ab1 ", max_size=4) | st.text(max_size=3)
FLOATS = st.floats(-3, 3) | st.floats(allow_nan=False, allow_infinity=False)
INTS = st.integers(-4, 8) | st.integers()
ZONES = st.sampled_from([None, UTC])
VALUES: dict[Any, Any] = {
    int: INTS,
    float: FLOATS,
    str: TEXTS,
    bool: st.booleans(),
    bytes: st.binary(max_size=3),
    Decimal: st.decimals(),
    UUID: st.uuids(),
    date: st.dates(),
    time: st.times(timezones=ZONES),
    datetime: st.datetimes(timezones=ZONES),
    timedelta: st.timedeltas(),
    Any: st.none() | INTS | TEXTS | st.lists(INTS, max_size=1),
}
BOUNDS = [{"ge": 0}, {"gt": 0}, {"ge": 1}, {"le": 2}, {"lt": 2}, {"ge": 0, "lt": 3}]
LENGTHS = [{"min_length": 1}, {"min_length": 2}, {"max_length": 1}, {"max_length": 2}]
LIMITS = {int: [*BOUNDS, {"multiple_of": 2}, {"multiple_of": 4}], float: BOUNDS, str: [*LENGTHS, {"pattern": "^a"}]}


class Spec(NamedTuple):
    """A type in no library yet. The parts of a record are `FieldSpec`s."""

    kind: Any
    parts: tuple[Any, ...] = ()
    options: dict[str, Any] = {}  # noqa: RUF012


class FieldSpec(NamedTuple):
    name: str
    spec: Spec
    has_default: bool
    alias: str | None


def draw_spec(draw: Any, depth: int) -> Spec:
    def pick(*choices: Any) -> Any:
        return draw(st.sampled_from(choices))

    nested = ("optional", "list", "set", "dict", "tuple", "record", "either", "events") if depth else ()
    kind = pick(int, str, float, "literal", "enum", *nested, *VALUES)
    if kind in VALUES:
        return Spec(kind, options=pick({}, {}, *LIMITS.get(kind, ())))
    match kind:
        case "literal" | "enum":
            return Spec(kind, pick(("a",), ("a", "b"), ("a", "b", "1"), (1,), (1, 2), (0, 1)))
        case "optional":
            return Spec(kind, (draw_spec(draw, depth - 1),))
        case "list":
            return Spec(kind, (draw_spec(draw, depth - 1),), pick({}, {}, *LENGTHS))
        case "set":
            return Spec(kind, (Spec(pick(int, str)),), pick({}, *LENGTHS))
        case "dict":
            key = pick(Spec(str), Spec(int), Spec(UUID), Spec("literal", ("a", "b")), Spec("enum", (1, 2)))
            return Spec(kind, (key, draw_spec(draw, depth - 1)), pick({}, {}, *LENGTHS))
        case "tuple":
            return Spec(kind, tuple(draw_spec(draw, 0) for _ in range(pick(1, 2))))
        case "either":
            return Spec(kind, (Spec(pick(int, float)), Spec(pick(str, date, UUID))))
        case "events":
            return draw_events(draw, depth - 1)
    return draw_record(draw, depth - 1)


def draw_field(draw: Any, name: str, depth: int) -> FieldSpec:
    alias = draw(st.sampled_from([None, None, None, name.upper()]))
    return FieldSpec(name, draw_spec(draw, depth), draw(st.booleans()), alias)


def draw_options(draw: Any) -> dict[str, Any]:
    return draw(st.sampled_from([{}, {}, {}, {"extra": "forbid"}, {"strict": True}, {"omit_defaults": True}]))


def draw_record(draw: Any, depth: int, tag: str | None = None) -> Spec:
    fields = tuple(draw_field(draw, name, depth) for name in NAMES[: draw(st.integers(1, 3))])
    return Spec("record", fields, draw_options(draw) | {"tag": tag})


def draw_events(draw: Any, depth: int) -> Spec:
    tags = draw(st.sampled_from(["xy", "xyz", "yz"]))
    return Spec("events", tuple(draw_record(draw, depth, tag) for tag in tags), {"discriminated": draw(st.booleans())})


def change(draw: Any, spec: Spec) -> Spec:
    """Return a type with one change, at any depth."""
    if spec.kind == "record":
        return change_record(draw, spec)
    action = draw(st.sampled_from(["inside", "inside", "limits", "replace", "optional"]))
    if action == "inside" and spec.kind in ("optional", "list", "dict", "tuple", "events"):
        position = len(spec.parts) - 1
        return spec._replace(parts=(*spec.parts[:position], change(draw, spec.parts[position])))
    if spec.kind == "events":
        return draw(st.sampled_from([spec._replace(parts=spec.parts[:-1]), spec.parts[0]])) if spec.parts[1:] else spec
    if action != "replace" and spec.kind in ("literal", "enum"):
        return spec._replace(parts=(*spec.parts, spec.parts[-1] * 7))
    if action == "optional":
        return Spec("optional", (spec,))
    if action != "replace" and spec.kind in LIMITS:
        return spec._replace(options=draw(st.sampled_from(LIMITS[spec.kind])))
    if action == "limits" and spec.kind in ("list", "set", "dict"):
        return spec._replace(options=draw(st.sampled_from(LENGTHS)))
    return draw_spec(draw, 1)


def change_record(draw: Any, spec: Spec) -> Spec:
    *others, field = spec.parts
    action = draw(st.sampled_from(["type", "type", "type", "add", "rename", "default", "alias", "options"]))
    new_name = field.name + "n"
    match action:
        case "type":
            field = field._replace(spec=change(draw, field.spec))
        case "add":
            others.append(field)
            field = draw_field(draw, new_name, 1)
        case "rename":
            field = field._replace(name=new_name, alias=draw(st.sampled_from([None, field.name])))
        case "default":
            field = field._replace(has_default=not field.has_default)
        case "alias":
            field = field._replace(alias=None if field.alias else field.name.upper())
        case "options":
            spec = spec._replace(options=draw_options(draw) | {"tag": spec.options["tag"]})
    return spec._replace(parts=(*others, field))


def build(spec: Spec, library: str) -> tuple[Any, Any]:
    """Return the annotation of a type in a library, and the strategy for its values."""
    if spec.kind == "record":
        return build_record(spec, library)
    if spec.kind == "literal":
        return Literal[spec.parts], st.sampled_from(spec.parts)
    if spec.kind == "enum":
        members = {f"M{number}": value for number, value in enumerate(spec.parts)}
        choice = Enum("Choice", members, type=type(spec.parts[0]))
        return choice, st.sampled_from(choice)
    parts = [build(part, library) for part in spec.parts]
    types = tuple(annotation for annotation, _ in parts)
    strategies = [strategy for _, strategy in parts]
    sizes = {"min_size": spec.options.get("min_length", 0), "max_size": spec.options.get("max_length", 3)}
    match spec.kind:
        case "optional":
            return types[0] | None, st.none() | strategies[0]
        case "either" | "events":
            union = functools.reduce(operator.or_, types)
            if spec.options.get("discriminated") and library != "msgspec" and len(types) > 1:
                union = Annotated[union, pydantic.Field(discriminator="type")]
            return union, st.one_of(strategies)
        case "tuple":
            return tuple[types], st.tuples(*strategies)
        case "list":
            annotation, values = list[types], st.lists(*strategies, **sizes)
        case "set":
            annotation, values = set[types], st.sets(*strategies, **sizes)
        case "dict":
            annotation, values = dict[types], st.dictionaries(*strategies, **sizes)
        case _:
            annotation, values = spec.kind, VALUES[spec.kind]
    if spec.options:
        limits = msgspec.Meta if library == "msgspec" else pydantic.Field
        annotation = Annotated[annotation, limits(**spec.options)]
    return annotation, values


def build_record(spec: Spec, library: str) -> tuple[Any, Any]:
    tag = spec.options["tag"]
    name = f"Event{tag or ''}"
    config = pydantic.ConfigDict(extra=spec.options.get("extra", "ignore"), strict=spec.options.get("strict", False))
    fields: list[Any] = []
    strategies = {}
    for field in spec.parts:
        annotation, strategies[field.name] = build(field.spec, library)
        default = {"default": None} if field.has_default else {}
        if library == "msgspec":
            fields.append((field.name, annotation, msgspec.field(name=field.alias, **default)))
        elif library == "pydantic":
            fields.append((field.name, annotation, pydantic.Field(alias=field.alias, **default)))
        else:
            annotation = Annotated[annotation, pydantic.Field(alias=field.alias)] if field.alias else annotation
            fields.append((field.name, annotation, dataclasses.field(**default)))
    if library == "msgspec":
        cls = msgspec.defstruct(
            name,
            fields,
            kw_only=True,
            tag=tag,
            forbid_unknown_fields="extra" in spec.options,
            omit_defaults="omit_defaults" in spec.options,
        )
        return cls, st.fixed_dictionaries(strategies).map(lambda values: cls(**values))
    if tag:
        fields.append(("type", Literal[tag], tag))
    if library == "pydantic":
        model = pydantic.create_model(name, __config__=config, **{field[0]: field[1:] for field in fields})
        return model, st.fixed_dictionaries(strategies).map(lambda values: model.model_construct(**values))
    cls = dataclasses.make_dataclass(name, fields, kw_only=True, namespace={"__pydantic_config__": config})
    return cls, st.fixed_dictionaries(strategies).map(lambda values: cls(**values))


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("pair_count", [100, pytest.param(3_000, marks=pytest.mark.long)])
def test_safe_never_fails_and_each_break_has_an_example(pair_count: int) -> None:
    verdicts: Counter[str] = Counter()

    @settings(max_examples=pair_count, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(st.data())
    def check_pair(data: st.DataObject) -> None:
        draw_root = data.draw(st.sampled_from([draw_record, draw_record, draw_events]))
        specs = [draw_root(data.draw, 2)] * 2
        for _ in range(data.draw(st.integers(1, 2))):
            side = data.draw(st.integers(0, 1))
            specs[side] = change(data.draw, specs[side])
        library = data.draw(st.sampled_from(LIBRARIES))
        readers_library = data.draw(st.sampled_from([library, *LIBRARIES]))
        sender, values = build(specs[0], library)
        reader, _ = build(specs[1], readers_library)
        try:
            comparison, decoded_count = judge(sender, reader, (data.draw(values) for _ in range(6)))
        except BaseException as error:
            error.add_note(f"{library}: {specs[0]}\n{readers_library}: {specs[1]}")
            raise
        verdicts[comparison.verdict] += 1
        verdicts["decoded"] += decoded_count

    check_pair()
    print(dict(verdicts))
    assert min(verdicts["safe"], verdicts["breaks"]) > pair_count / 20
    assert verdicts["decoded"] > pair_count / 2
    assert verdicts["unknown"] < pair_count / 3
