"""Parses text tables that define Kafka messages: one line per field. Each struct becomes a class.

    name               type     versions  options
    ------------------------------------------------
    timeout_ms         i32
    topics             []                              -- an array of structs; their fields are indented
        name           str      0-12
        topic_id       uuid     13+
        rack           str      4+        ?4+ =null
        cursor         {}       15+       ?15+ #1      -- one struct

* Types: bool i8 i16 i32 i64 u16 u32 f64 uuid str bytes records, `[]type`, and `[]` or `{}` with a block.
* Versions: the versions that have the field, such as `4+`, `0-12` or `7`. Default: `0+`.
* `?2+`: the field can be null in these versions (`records` always can).
* `#1`: a tagged field in flexible versions, a normal one before.
* `=x`: the default value: a number, a word, `true`, `false` or `null`. Without it: zero, empty, or a struct of
  defaults.
* `--` begins a comment.

The names (in snake_case), types and versions are those of Kafka's message definitions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar
from uuid import UUID

from redbroker.wire.primitives import NULL_UUID

FIXED = {"bool": "?", "i8": "b", "i16": "h", "i32": "i", "i64": "q", "u16": "H", "u32": "I", "f64": "d"}
"""Types of fixed width, and their letters in `struct`."""
SIZED = ("str", "bytes", "records")
"""Types with a length prefix."""
EMPTY: dict[str, Any] = {"bool": False, "f64": 0.0, "str": "", "bytes": b"", "records": None, "uuid": NULL_UUID}


@dataclass(frozen=True, slots=True)
class Versions:
    """An inclusive range of message versions: `version in versions`."""

    low: int = 0
    high: int = 1 << 15

    @classmethod
    def of(cls, text: str) -> Versions:
        """Parse `4+`, `0-12` or `7`."""
        low, dash, high = text.removesuffix("+").partition("-")
        if text.endswith("+"):
            return cls(int(low))
        return cls(int(low), int(high if dash else low))

    def __contains__(self, version: int) -> bool:
        return self.low <= version <= self.high


@dataclass(slots=True)
class Struct:
    """A message, or a struct inside one. `cls` is its class, which has a default for every field."""

    name: str
    fields: list[Field] = field(default_factory=list)
    cls: type[Any] = object
    codecs: dict[Any, Any] = field(default_factory=dict, repr=False)

    def struct(self, path: str) -> type[Any]:
        """The class of a nested struct: `response.struct("topics.partitions")`. Raises KeyError."""
        return self.nested(path).cls

    def nested(self, path: str) -> Struct:
        """A nested struct. It has encoders of its own. Raises KeyError."""
        here = self
        for name in path.split("."):
            inner = next((f.struct for f in here.fields if f.name == name), None)
            if inner is None:
                raise KeyError(f"{here.name} has no struct {name!r}")
            here = inner
        return here

    def plain(self, version: int, flexible: bool) -> list[Field]:
        """The fields of this version, without tagged ones."""
        return [f for f in self.fields if version in f.versions and not (flexible and f.tag is not None)]

    def tagged(self, version: int, flexible: bool) -> list[Field]:
        """The tagged fields of this version, ordered by tag."""
        live = [f for f in self.fields if version in f.versions and flexible and f.tag is not None]
        return sorted(live, key=lambda f: f.tag or 0)

    def nbytes_min(self, version: int, flexible: bool) -> int:
        """The smallest size of the struct. It limits how many of them an array can contain."""
        return flexible + sum(f.nbytes_min(version, flexible) for f in self.plain(version, flexible))


@dataclass(slots=True)
class Field:
    """One line of a table."""

    name: str
    type: str
    versions: Versions = Versions()
    tag: int | None = None
    nulls: Versions | None = None
    default: Any = None
    struct: Struct | None = None

    @property
    def array(self) -> bool:
        return self.type.startswith("[]")

    @property
    def item(self) -> Field:
        """The type of the items of an array, as a field."""
        kind = self.type[2:] or "{}"
        return Field(self.name, kind, default=EMPTY.get(kind, 0), struct=self.struct)

    def nullable(self, version: int) -> bool:
        return self.type == "records" or (self.nulls is not None and version in self.nulls)

    def nbytes_min(self, version: int, flexible: bool) -> int:
        """The smallest size of a value in this version."""
        if self.type in FIXED:
            return {"?": 1, "b": 1, "h": 2, "i": 4, "q": 8, "H": 2, "I": 4, "d": 8}[FIXED[self.type]]
        if self.type == "uuid":
            return 16
        if self.struct is not None and not self.array:
            return 1 if self.nullable(version) else self.struct.nbytes_min(version, flexible)
        if flexible:
            return 1
        return 2 if self.type == "str" else 4


class Message:
    """The base of the classes of all structs. Two objects of one class are equal if all their fields are."""

    __slots__: tuple[str, ...] = ()
    __hash__ = None  # type: ignore[assignment]
    struct: ClassVar[Struct]

    def __init__(self, *values: Any, **named: Any) -> None:
        """Compile the constructor of this class, and call it. Most workers need few of the 260 classes."""
        type(self).__init__ = _constructor(self.struct)  # type: ignore[method-assign]
        type(self).__init__(self, *values, **named)

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__)

    def __repr__(self) -> str:
        values = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__slots__)
        return f"{type(self).__name__}({values})"


def _constructor(struct: Struct) -> Callable[..., None]:
    """Compile `__init__(self, a=…, b=…)`, which sets all fields."""
    parameters = ["self"]
    lines = ["pass"]
    names: dict[str, Any] = {"MISSING": object()}
    for line in struct.fields:
        name = line.name
        make = maker(line)
        if make is None:
            names[f"default_{name}"] = line.default
            parameters.append(f"{name}=default_{name}")
            lines.append(f"self.{name} = {name}")
        else:
            names[f"make_{name}"] = make
            parameters.append(f"{name}=MISSING")
            lines.append(f"self.{name} = make_{name}() if {name} is MISSING else {name}")
    exec(f"def __init__({', '.join(parameters)}):\n " + "\n ".join(lines), names)
    constructor: Callable[..., None] = names["__init__"]
    return constructor


def parse(text: str, name: str) -> Struct:
    """The message that a table defines. Raises ValueError with the wrong line."""
    root = Struct(name)
    open_blocks = [(-1, root)]
    for depth, words in _lines(text):
        while open_blocks[-1][0] >= depth:
            open_blocks.pop()
        parent = open_blocks[-1][1]
        try:
            line = _field(words, parent.name)
        except (ValueError, LookupError) as error:
            raise ValueError(f"{name}: cannot read {' '.join(words)!r}: {error}") from error
        if any(f.name == line.name for f in parent.fields):
            raise ValueError(f"{name}: {line.name!r} appears twice in {parent.name}")
        parent.fields.append(line)
        if line.struct is not None:
            open_blocks.append((depth, line.struct))
    _build_classes(root)
    return root


def _lines(text: str) -> Iterator[tuple[int, list[str]]]:
    """(indentation, words) of each line that is not empty."""
    for line in text.splitlines():
        words = line.split("--")[0].split()
        if words:
            yield len(line) - len(line.lstrip()), words


def _field(words: list[str], parent: str) -> Field:
    result = Field(words[0], words[1])
    kind = result.type.removeprefix("[]")
    if result.type in ("[]", "{}"):
        result.struct = Struct(f"{parent}_{result.name}")
    elif kind not in FIXED and kind not in SIZED and kind != "uuid":
        raise ValueError(f"unknown type {kind!r}")
    default = None
    for word in words[2:]:
        if word[0] == "#":
            result.tag = int(word[1:])
        elif word[0] == "?":
            result.nulls = Versions.of(word[1:])
        elif word[0] == "=":
            default = word[1:]
        else:
            result.versions = Versions.of(word)
    result.default = _default(result, default)
    return result


def _default(line: Field, text: str | None) -> Any:
    if text == "null":
        return NULL_UUID if line.type == "uuid" else None
    if text is None:
        return [] if line.array else EMPTY.get(line.type, None if line.struct else 0)
    if line.type == "bool":
        return {"true": True, "false": False}[text]
    if line.type == "f64":
        return float(text)
    if line.type == "uuid":
        return UUID(text)
    if line.type in FIXED:
        return int(text, 0)
    if line.type == "str":
        return text
    raise ValueError(f"the default of a {line.type} can only be null")


def starts_as_struct(line: Field) -> bool:
    """Whether the default is a struct, not null."""
    return line.type == "{}" and line.nulls is None


def maker(line: Field) -> Callable[[], Any] | None:
    """The function that creates the default, if each object needs its own (a list or a struct). Else None."""
    if starts_as_struct(line) and line.struct is not None:
        return line.struct.cls
    return list if line.default == [] else None


def _build_classes(struct: Struct) -> None:
    """Create the classes of a struct and of those inside it."""
    for line in struct.fields:
        if line.struct is not None:
            _build_classes(line.struct)
    names = tuple(line.name for line in struct.fields)
    struct.cls = type(struct.name, (Message,), {"__slots__": names, "struct": struct})
