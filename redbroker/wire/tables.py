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

import dataclasses
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from struct import calcsize
from typing import Any, ClassVar
from uuid import UUID

from redbroker.wire.primitives import NULL_UUID

STRUCT_CODES = {"bool": "?", "i8": "b", "i16": "h", "i32": "i", "i64": "q", "u16": "H", "u32": "I", "f64": "d"}
"""Types of fixed width, and their letters in `struct`."""
SIZED_TYPES = ("str", "bytes", "records")
"""Types with a length prefix."""
EMPTY_VALUES: dict[str, Any] = {"bool": False, "f64": 0.0, "str": "", "bytes": b"", "records": None, "uuid": NULL_UUID}


@dataclass(frozen=True, slots=True)
class Versions:
    """An inclusive range of message versions: `version in versions`."""

    low: int = 0
    high: int = 1 << 15

    @classmethod
    def parse(cls, text: str) -> Versions:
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
    fields: list[Field] = dataclasses.field(default_factory=list)
    cls: type[Any] = object
    codecs: dict[Any, Any] = dataclasses.field(default_factory=dict, repr=False)

    def struct(self, path: str) -> type[Any]:
        """Return the class of a nested struct: `response.struct("topics.partitions")`. Raises KeyError."""
        return self.get_nested_struct(path).cls

    def get_nested_struct(self, path: str) -> Struct:
        """Return the definition of a nested struct, by a dotted path of field names: `"topics.partitions"`.

        The result can be passed to `get_encoder`, to encode only that part of a message. Raises KeyError.
        """
        current = self
        for name in path.split("."):
            inner = next((field.struct for field in current.fields if field.name == name), None)
            if inner is None:
                raise KeyError(f"{current.name} has no struct {name!r}")
            current = inner
        return current

    def list_untagged_fields(self, version: int, flexible: bool) -> list[Field]:
        """Return the fields that this version writes one after another, outside of the tagged section.

        A version that is not flexible has no tagged section, so there this includes the fields that have a tag.
        """
        fields = [field for field in self.fields if version in field.versions]
        if not flexible:
            return fields
        return [field for field in fields if field.tag is None]

    def list_tagged_fields(self, version: int, flexible: bool) -> list[Field]:
        """Return the fields in the tagged section of this version, ordered by tag. Only flexible versions have any."""
        if not flexible:
            return []
        fields = [field for field in self.fields if version in field.versions and field.tag is not None]
        return sorted(fields, key=lambda field: field.tag or 0)

    def compute_min_size(self, version: int, flexible: bool) -> int:
        """Return the smallest encoded size of this struct. It limits how many of them an array can contain."""
        fields = self.list_untagged_fields(version, flexible)
        nbytes = sum(field.compute_min_size(version, flexible) for field in fields)
        if flexible:
            nbytes += 1  # an empty tagged section
        return nbytes


@dataclass(slots=True)
class Field:
    """One line of a table."""

    name: str
    type: str
    versions: Versions = Versions()
    tag: int | None = None
    nullable_versions: Versions | None = None
    default: Any = None
    struct: Struct | None = None

    @property
    def is_array(self) -> bool:
        return self.type.startswith("[]")

    @property
    def item(self) -> Field:
        """The type of the items of an array, as a field."""
        item_type = self.type.removeprefix("[]") or "{}"  # "[]i32" has "i32" items, and "[]" alone has structs
        return Field(self.name, item_type, default=EMPTY_VALUES.get(item_type, 0), struct=self.struct)

    def is_nullable(self, version: int) -> bool:
        return self.type == "records" or (self.nullable_versions is not None and version in self.nullable_versions)

    def compute_min_size(self, version: int, flexible: bool) -> int:
        """Return the smallest encoded size of this field in a version. For a string or array, it is the prefix."""
        if self.type in STRUCT_CODES:
            return calcsize(">" + STRUCT_CODES[self.type])
        if self.type == "uuid":
            return 16
        if self.struct is not None and not self.is_array:
            if self.is_nullable(version):
                return 1  # the byte that marks a struct as null
            return self.struct.compute_min_size(version, flexible)
        if flexible:
            return 1  # the length as a varint
        return 2 if self.type == "str" else 4  # the length as an i16 or i32


class Message:
    """The base of the classes of all structs. Two objects of one class are equal if all their fields are."""

    __slots__: tuple[str, ...] = ()
    __hash__ = None  # type: ignore[assignment]
    struct: ClassVar[Struct]

    def __init__(self, *values: Any, **keywords: Any) -> None:
        """Compile the constructor of this class, install it in place of this method, and call it.

        This happens at the first use, because most workers need few of the 260 classes.
        """
        type(self).__init__ = _compile_constructor(self.struct)  # type: ignore[method-assign]
        type(self).__init__(self, *values, **keywords)

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__)

    def __repr__(self) -> str:
        values = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__slots__)
        return f"{type(self).__name__}({values})"


def _compile_constructor(struct: Struct) -> Callable[..., None]:
    """Compile `__init__(self, a=…, b=…)`, which sets all fields. A default list or struct is new for each object."""
    parameters = ["self"]
    statements = ["pass"]
    namespace: dict[str, Any] = {"MISSING": object()}
    for field in struct.fields:
        name = field.name
        factory = get_default_factory(field)
        if factory is None:
            namespace[f"default_{name}"] = field.default
            parameters.append(f"{name}=default_{name}")
            statements.append(f"self.{name} = {name}")
        else:
            namespace[f"make_{name}"] = factory
            parameters.append(f"{name}=MISSING")
            statements.append(f"self.{name} = make_{name}() if {name} is MISSING else {name}")
    signature = f"def __init__({', '.join(parameters)}):"
    exec("\n ".join([signature, *statements]), namespace)
    constructor: Callable[..., None] = namespace["__init__"]
    return constructor


def parse(table: str, name: str) -> Struct:
    """Parse a table to the message `name`, and create its classes. Raises ValueError with the wrong line."""
    root = Struct(name)
    open_blocks = [(-1, root)]  # the structs around the current line, each with the indentation of its own line
    for indent, words in _split_lines(table):
        while open_blocks[-1][0] >= indent:
            open_blocks.pop()
        parent = open_blocks[-1][1]
        try:
            field = _parse_field(words, parent.name)
        except (ValueError, LookupError) as error:
            raise ValueError(f"{name}: cannot read {' '.join(words)!r}: {error}") from error
        if any(sibling.name == field.name for sibling in parent.fields):
            raise ValueError(f"{name}: {field.name!r} appears twice in {parent.name}")
        parent.fields.append(field)
        if field.struct is not None:
            open_blocks.append((indent, field.struct))
    _build_classes(root)
    return root


def _split_lines(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the indentation and the words of each line, without comments and empty lines."""
    for line in text.splitlines():
        words = line.split("--")[0].split()
        if words:
            yield len(line) - len(line.lstrip()), words


def _parse_field(words: list[str], parent_name: str) -> Field:
    """Parse the words of one line of a table: name, type and options. Raises ValueError or LookupError.

    The type `{}` is a struct, and `[]` an array of structs. The options are `#1` for a tag, `?2+` for the versions in
    which the field can be null, `=x` for its default, and a bare range such as `4+` for the versions that have it.
    """
    field = Field(words[0], words[1])
    item_type = field.type.removeprefix("[]")
    if field.type in ("[]", "{}"):
        field.struct = Struct(f"{parent_name}_{field.name}")
    elif item_type not in STRUCT_CODES and item_type not in SIZED_TYPES and item_type != "uuid":
        raise ValueError(f"unknown type {item_type!r}")
    default_literal = None
    for word in words[2:]:
        if word[0] == "#":
            field.tag = int(word[1:])
        elif word[0] == "?":
            field.nullable_versions = Versions.parse(word[1:])
        elif word[0] == "=":
            default_literal = word[1:]
        else:
            field.versions = Versions.parse(word)
    field.default = _parse_default(field, default_literal)
    return field


def _parse_default(field: Field, literal: str | None) -> Any:
    """Convert what follows `=` in a field's line to its type. Without a literal, return the type's empty value."""
    if literal == "null":
        return NULL_UUID if field.type == "uuid" else None
    if literal is None:
        if field.is_array:
            return []
        if field.struct is not None:
            return None
        return EMPTY_VALUES.get(field.type, 0)
    if field.type == "bool":
        return {"true": True, "false": False}[literal]
    if field.type == "f64":
        return float(literal)
    if field.type == "uuid":
        return UUID(literal)
    if field.type in STRUCT_CODES:
        return int(literal, base=0)  # also hexadecimal
    if field.type == "str":
        return literal
    raise ValueError(f"the default of a {field.type} can only be null")


def defaults_to_struct(field: Field) -> bool:
    """Return whether the field is a single struct that is never null, so that its default is a struct of defaults."""
    return field.type == "{}" and field.nullable_versions is None


def get_default_factory(field: Field) -> Callable[[], Any] | None:
    """Return the function that creates the field's default if each object needs its own (list or struct), else None."""
    if defaults_to_struct(field) and field.struct is not None:
        return field.struct.cls
    return list if field.default == [] else None


def _build_classes(struct: Struct) -> None:
    """Create the classes of a struct and of those inside it."""
    for field in struct.fields:
        if field.struct is not None:
            _build_classes(field.struct)
    names = tuple(field.name for field in struct.fields)
    struct.cls = type(struct.name, (Message,), {"__slots__": names, "struct": struct})
