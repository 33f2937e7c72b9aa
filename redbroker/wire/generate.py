"""Generates the Python source of an encoder or decoder for one message in one version.

The generated code checks no versions and no types. It reads neighbouring fields of fixed width with one `struct` call,
and short varints without a function call.

Rules of the generated decoders:
* `pos <= end` is true after every step; `end` is the length of the buffer. A slice past the end would be too short
  without an error, so the code compares with `end` before each slice. Indexing and `unpack_from` raise, and one
  `except` converts their errors to `MalformedMessage`.
* An array is rejected before it is built if the remaining bytes cannot contain its elements. A message is rejected if
  its arrays have more than `ITEMS_MAX` items in total, because a decoded item needs fifty times its bytes.
"""

import struct
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from redbroker.wire import primitives
from redbroker.wire.tables import SIZED_TYPES, STRUCT_CODES, Field, Struct, defaults_to_struct, get_default_factory

I16 = struct.Struct(">h")
I32 = struct.Struct(">i")
ITEMS_MAX = 200_000
"""Structs and strings in all arrays of one message. A Fetch of all partitions in a large cluster needs a quarter."""


class Encoded:
    """An array of `count` structs that are already encoded in `data`. Encoders accept it instead of a list.

    A generated encoder writes `data` as it is, and then loops over the array as usual. Therefore iterating yields
    nothing, although `len` gives the count.
    """

    __slots__ = ("count", "data")

    def __init__(self, count: int, data: bytes) -> None:
        self.count = count
        self.data = data

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[Any]:
        return iter(())


class Source:
    """The source of one generated function: lines of Python, and the values of its global names.

    Methods named `emit…` append lines, indented by `depth` levels. Methods named `format_…` return an expression.
    """

    def __init__(self, version: int, flexible: bool) -> None:
        self.version = version
        self.flexible = flexible
        self.lines: list[str] = []
        self.namespace: dict[str, Any] = {}
        self._name_count = 0

    def emit(self, depth: int, *lines: str) -> None:
        """Append lines of code, indented by `depth` levels."""
        self.lines.extend("    " * depth + line for line in lines)

    def make_name(self, stem: str) -> str:
        """Return a variable name that the generated code does not use yet, such as `size_7`."""
        self._name_count += 1
        return f"{stem}_{self._name_count}"

    def format_constant(self, value: Any) -> str:
        """Return an expression for a value: its literal, or else a new global name that is bound to it."""
        if value is None or type(value) in (bool, int, str, bytes):
            return repr(value)
        name = self.make_name("K")
        self.namespace[name] = value
        return name

    def compile_function(self, title: str) -> Any:
        """Compile the lines, and return their function `run`. Tracebacks show `title` as its file."""
        code = compile("\n".join(self.lines), f"<{title}>", "exec")
        exec(code, self.namespace)
        return self.namespace["run"]


def group_fixed_fields(fields: list[Field]) -> Iterator[list[Field]]:
    """Yield the fields in groups: neighbours of fixed width together, for one `struct` call, and all others alone."""
    for is_fixed, group in groupby(fields, key=lambda field: field.type in STRUCT_CODES):
        if is_fixed:
            yield list(group)
        else:
            for field in group:
                yield [field]


def make_packer(fields: list[Field]) -> struct.Struct:
    """Return the `struct.Struct` that packs and unpacks these fields of fixed width, in big-endian order."""
    return struct.Struct(">" + "".join(STRUCT_CODES[field.type] for field in fields))


class DecoderSource(Source):
    """Generates the source of a decoder: `run(buf, pos) -> (obj, pos)`."""

    title = "Decoder"

    def emit_function(self, root: Struct) -> None:
        """Emit the whole function that decodes the message `root`."""
        self.namespace |= {
            "uvarint": primitives.read_uvarint,
            "skip_tags": primitives.skip_tags,
            "reject": primitives.reject,
            "tag_count": primitives.read_tag_count,
            "to_uuid": primitives.to_uuid,
            "Malformed": primitives.MalformedMessage,
            "decode_errors": (struct.error, IndexError, UnicodeDecodeError),
            "i16": I16.unpack_from,
            "i32": I32.unpack_from,
        }
        self.emit(0, "def run(buf, pos=0):")
        self.emit(1, "end = len(buf)", f"items_left = {ITEMS_MAX}")
        setup_end = len(self.lines)
        self.emit(1, "try:")
        self.emit_struct(2, root, "result")
        if any("view[" in line for line in self.lines):  # only messages with bytes or records need it
            self.lines.insert(setup_end, "    view = memoryview(buf)")
        self.emit(2, "return result, pos")
        self.emit(1, "except decode_errors as error:")
        self.emit(2, f"raise Malformed(f'{root.name} v{self.version}: {{error}}') from error")

    def emit_struct(self, depth: int, definition: Struct, target: str) -> None:
        """Emit code that reads all fields of a struct, and creates its object in the variable `target`."""
        variable_by_field: dict[str, str] = {}
        for group in group_fixed_fields(definition.list_untagged_fields(self.version, self.flexible)):
            for field in group:
                variable_by_field[field.name] = self.make_name(field.name)
            variables = [variable_by_field[field.name] for field in group]
            if group[0].type in STRUCT_CODES:
                packer = make_packer(group)
                unpack = self.format_constant(packer.unpack_from)
                self.emit(depth, f"{', '.join(variables)}, = {unpack}(buf, pos)")
                self.emit(depth, f"pos += {packer.size}")
            else:
                self.emit_value(depth, group[0], variables[0])
        if self.flexible:
            tagged_fields = definition.list_tagged_fields(self.version, self.flexible)
            self.emit_tagged_section(depth, tagged_fields, variable_by_field)
        # Fields that this version lacks get their defaults.
        arguments = ", ".join(
            variable_by_field.get(field.name) or self.format_default(field) for field in definition.fields
        )
        self.emit(depth, f"{target} = {self.format_constant(definition.cls)}({arguments})")

    def format_default(self, field: Field) -> str:
        """Return an expression for the default of a field. A list or struct is created anew each time."""
        factory = get_default_factory(field)
        if factory is None:
            return self.format_constant(field.default)
        return "[]" if factory is list else self.format_constant(factory) + "()"

    def emit_tagged_section(self, depth: int, fields: list[Field], variable_by_field: dict[str, str]) -> None:
        """Emit code that reads a tagged section, and add the variables of its fields to `variable_by_field`.

        Absent fields get their defaults. Unknown ones are skipped by their sizes.
        """
        for field in fields:
            variable_by_field[field.name] = self.make_name(field.name)
            self.emit(depth, f"{variable_by_field[field.name]} = {self.format_default(field)}")
        self.emit(depth, "if buf[pos] == 0: pos += 1")  # the usual case: the number of tagged fields is 0
        if not fields:
            self.emit(depth, "else: pos = skip_tags(buf, pos)")
            return
        # Each tagged field is its tag, its size and its value. `stop` becomes the position at which the value ends.
        tag = self.make_name("tag")
        stop = self.make_name("stop")
        self.emit(depth, "else:")
        self.emit(depth + 1, "count, pos = tag_count(buf, pos)", "for _ in range(count):")
        self.emit(depth + 2, f"{tag}, pos = uvarint(buf, pos)", f"{stop}, pos = uvarint(buf, pos)", f"{stop} += pos")
        self.emit(depth + 2, f"if {stop} > end: reject('a tagged field is longer than the message')")
        for index, field in enumerate(fields):
            keyword = "if" if index == 0 else "elif"
            self.emit(depth + 2, f"{keyword} {tag} == {field.tag}:")
            self.emit_value(depth + 3, field, variable_by_field[field.name])
        self.emit(depth + 2, f"else: pos = {stop}")
        self.emit(depth + 2, f"if pos != {stop}: reject('a tagged field does not have the size in its header')")

    def emit_value(self, depth: int, field: Field, target: str) -> None:
        """Emit code that reads one value of any type into the variable `target`."""
        if field.type in STRUCT_CODES:
            packer = make_packer([field])
            unpack = self.format_constant(packer.unpack_from)
            self.emit(depth, f"{target}, = {unpack}(buf, pos)", f"pos += {packer.size}")
        elif field.type == "uuid":
            self.emit(depth, "if pos + 16 > end: reject('a uuid is longer than the message')")
            self.emit(depth, f"{target} = to_uuid(bytes(buf[pos:pos + 16]))", "pos += 16")
        elif field.struct is not None and not field.is_array:
            self.emit_single_struct(depth, field, field.struct, target)
        else:
            size = self.make_name("size")
            self.emit_length(depth, field, size, target)
            self.emit(depth, "else:")
            if field.type in SIZED_TYPES:
                self.emit_string_or_bytes(depth + 1, field, size, target)
            else:
                self.emit_array(depth + 1, field, size, target)

    def emit_length(self, depth: int, field: Field, size: str, target: str) -> None:
        """Emit code that reads a length or count into the variable `size`, followed by `if size < 0:` for null.

        That branch sets the variable `target` to None, or rejects the message if the field cannot be null. The caller
        must emit the `else:` branch, which reads the value.
        """
        if self.flexible:
            self.emit(depth, f"{size} = buf[pos]", "pos += 1")
            self.emit(depth, f"if {size} > 127: {size}, pos = uvarint(buf, pos - 1)")
            self.emit(depth, f"{size} -= 1")  # the varint is the length + 1, and 0 is null
        else:
            is_string = field.type == "str"
            unpack = "i16" if is_string else "i32"
            width = 2 if is_string else 4
            self.emit(depth, f"{size}, = {unpack}(buf, pos)", f"pos += {width}")
        self.emit(depth, f"if {size} < 0:")
        if field.is_nullable(self.version):
            if not self.flexible:
                self.emit(depth + 1, f"if {size} != -1: reject('{field.name} has a negative length')")
            self.emit(depth + 1, f"{target} = None")
        else:
            self.emit(depth + 1, f"reject('{field.name} must not be null')")

    def emit_string_or_bytes(self, depth: int, field: Field, size: str, target: str) -> None:
        """Emit code that reads as many bytes as the variable `size` says into `target`, as a string or as a view."""
        self.emit(depth, f"{size} += pos")  # from here on, the variable holds the position at which the value ends
        self.emit(depth, f"if {size} > end: reject('{field.name} is longer than the message')")
        read = f"str(buf[pos:{size}], 'utf-8')" if field.type == "str" else f"view[pos:{size}]"
        self.emit(depth, f"{target} = {read}", f"pos = {size}")

    def emit_array(self, depth: int, field: Field, count: str, target: str) -> None:
        """Emit code that reads an array into the variable `target`. The variable `count` has its number of items.

        The code rejects a count that the remaining bytes cannot hold. Items other than fixed-width numbers also count
        towards `ITEMS_MAX`, the limit for the whole message, of which `items_left` has the rest.
        """
        item = field.item
        nbytes_min = max(1, item.compute_min_size(self.version, self.flexible))
        self.emit(depth, f"if {count} * {nbytes_min} > end - pos: reject('{field.name} has more items than bytes')")
        if item.type in STRUCT_CODES:
            packer = make_packer([item])
            stop = self.make_name("stop")
            self.emit(depth, f"{stop} = pos + {count} * {packer.size}")
            self.emit(depth, f"{target} = [x for x, in {self.format_constant(packer.iter_unpack)}(buf[pos:{stop}])]")
            self.emit(depth, f"pos = {stop}")
            return
        self.emit(depth, f"items_left -= {count}", f"if items_left < 0: reject('more than {ITEMS_MAX} items')")
        element = self.make_name(field.name)
        self.emit(depth, f"{target} = []", f"for _ in range({count}):")
        self.emit_value(depth + 1, item, element)
        self.emit(depth + 1, f"{target}.append({element})")

    def emit_single_struct(self, depth: int, field: Field, definition: Struct, target: str) -> None:
        """Emit code that reads a struct outside of an array into the variable `target`.

        A nullable struct begins with a marker byte (KIP-893): -1, which reads as 255, means null, and 1 means present.
        """
        if field.is_nullable(self.version):
            self.emit(depth, "pos += 1", f"if buf[pos - 1] == 255: {target} = None")
            self.emit(depth, f"elif buf[pos - 1] != 1: reject('{field.name} is neither present nor null')", "else:")
            depth += 1
        self.emit_struct(depth, definition, target)


class EncoderSource(Source):
    """Generates the source of an encoder: `run(obj, write)`, which calls `write` with each part of the message.

    In its methods, `source`, `value` and `write` are expressions of the generated code.
    """

    title = "Encoder"

    def emit_function(self, root: Struct) -> None:
        """Emit the whole function that encodes the message `root`."""
        self.namespace |= {
            "uvarint": primitives.to_uvarint,
            "short": primitives.SHORT_UVARINTS,
            "pack": struct.pack,
            "i16": I16.pack,
            "i32": I32.pack,
            "Encoded": Encoded,
        }
        self.emit(0, "def run(obj, write):")
        self.emit_struct(1, root, "obj", "write")
        self.emit(1, "return")

    def emit_struct(self, depth: int, definition: Struct, source: str, write: str) -> None:
        """Emit code that passes the encoded fields of the struct `source` to the function `write`."""
        for group in group_fixed_fields(definition.list_untagged_fields(self.version, self.flexible)):
            if group[0].type in STRUCT_CODES:
                values = ", ".join(f"{source}.{field.name}" for field in group)
                pack = self.format_constant(make_packer(group).pack)
                self.emit(depth, f"{write}({pack}({values}))")
            else:
                self.emit_value(depth, group[0], f"{source}.{group[0].name}", write)
        if self.flexible:
            self.emit_tagged_section(depth, definition.list_tagged_fields(self.version, self.flexible), source, write)

    def emit_tagged_section(self, depth: int, fields: list[Field], source: str, write: str) -> None:
        """Emit code that writes the tagged section of the struct `source`.

        Fields that have their default value are left out, because librdkafka before 2.2 misreads them. The section
        begins with the number of fields, and each value follows its size, so the code first collects them in lists.
        """
        if not fields:
            self.emit(depth, f"{write}(b'\\0')")  # the number of tagged fields
            return
        encoded_fields = self.make_name("bag")
        self.emit(depth, f"{encoded_fields} = []")
        for field in fields:
            value = self.make_name(field.name)
            parts = self.make_name("parts")
            self.emit(depth, f"{value} = {source}.{field.name}", f"if {self.format_is_not_default(field, value)}:")
            self.emit(depth + 1, f"{parts} = []")
            self.emit_value(depth + 1, field, value, f"{parts}.append")
            self.emit(depth + 1, f"{parts} = b''.join({parts})")
            encoded_tag = self.format_constant(primitives.to_uvarint(field.tag or 0))
            self.emit(depth + 1, f"{encoded_fields}.append({encoded_tag} + uvarint(len({parts})) + {parts})")
        self.emit(depth, f"if {encoded_fields}: {write}(uvarint(len({encoded_fields})) + b''.join({encoded_fields}))")
        self.emit(depth, f"else: {write}(b'\\0')")

    def format_is_not_default(self, field: Field, source: str) -> str:
        """Return an expression that is true if `source` differs from the field's default.

        A struct is compared only in the fields that this version has.
        """
        if field.is_array or field.type in ("bytes", "records"):  # their default is null or empty
            if field.default is None:
                return f"{source} is not None"
            return f"({source} is None or len({source}))" if field.is_nullable(self.version) else f"len({source})"
        if field.struct is None:  # a number, bool, string or uuid
            return f"{source} != {self.format_constant(field.default)}"
        if not defaults_to_struct(field):  # a nullable struct, whose default is null
            return f"{source} is not None"
        members = field.struct.list_untagged_fields(self.version, self.flexible)
        members += field.struct.list_tagged_fields(self.version, self.flexible)
        if not members:
            return "False"
        conditions = [self.format_is_not_default(member, f"{source}.{member.name}") for member in members]
        return "(" + " or ".join(conditions) + ")"

    def emit_value(self, depth: int, field: Field, source: str, write: str) -> None:
        """Emit code that writes one value of any type. `source` is an expression for it, without side effects."""
        if field.type in STRUCT_CODES:
            pack = self.format_constant(make_packer([field]).pack)
            self.emit(depth, f"{write}({pack}({source}))")
            return
        if field.type == "uuid":
            self.emit(depth, f"{write}({source}.bytes)")
            return
        value = self.make_name(field.name)
        self.emit(depth, f"{value} = {source}")
        if field.is_nullable(self.version):
            self.emit(depth, f"if {value} is None: {write}({self.encode_null(field)!r})", "else:")
            depth += 1
        length_prefix = self.format_length_prefix(field, f"len({value})")
        if field.is_array:
            self.emit_array(depth, field, value, write)
        elif field.type == "str":
            self.emit(depth, f"{value} = {value}.encode()")
            self.emit(depth, f"{write}({length_prefix} + {value})")
        elif field.type == "bytes":
            self.emit(depth, f"{write}({length_prefix})", f"{write}({value})")
        elif field.type == "records":
            self.emit_records(depth, field, value, write)
        elif field.struct is not None:
            if field.is_nullable(self.version):
                self.emit(depth, f"{write}(b'\\1')")  # the struct is present
            self.emit_struct(depth, field.struct, value, write)

    def encode_null(self, field: Field) -> bytes:
        """Return the bytes that stand for null in this field: -1 as its length or marker, or 0 as a flexible length."""
        if field.type == "{}":  # a single struct has a marker byte instead of a length
            return b"\xff"
        if self.flexible:
            return b"\0"
        return b"\xff\xff" if field.type == "str" else b"\xff\xff\xff\xff"

    def format_length_prefix(self, field: Field, length: str) -> str:
        """Return an expression that encodes the length prefix of a string, bytes or an array.

        `length` is an expression for the length. Flexible versions write length + 1 as a varint, which the generated
        code looks up in the table `short` if it is below 1024. Other versions write an i16 for strings, and else an
        i32.
        """
        if self.flexible:
            return f"(short[{length} + 1] if {length} < 1023 else uvarint({length} + 1))"
        return f"i16({length})" if field.type == "str" else f"i32({length})"

    def emit_records(self, depth: int, field: Field, value: str, write: str) -> None:
        """Emit code that writes a record set, which is one buffer or a list of segments. Segments are not joined."""
        segment = self.make_name("segment")
        nbytes = self.make_name("nbytes")
        self.emit(depth, f"if isinstance({value}, (list, tuple)):")
        self.emit(depth + 1, f"{nbytes} = sum(map(len, {value}))")
        self.emit(depth + 1, f"{write}({self.format_length_prefix(field, nbytes)})")
        self.emit(depth + 1, f"for {segment} in {value}: {write}({segment})")
        self.emit(depth, "else:")
        length_prefix = self.format_length_prefix(field, f"len({value})")
        self.emit(depth + 1, f"{write}({length_prefix})", f"{write}({value})")

    def emit_array(self, depth: int, field: Field, value: str, write: str) -> None:
        """Emit code that writes the length and the items of the array `value`.

        Instead of a list of structs, the array can be an `Encoded`, whose bytes are written as they are. Iterating it
        yields nothing, so the loop over the items needs no `else`.
        """
        item = field.item
        element = self.make_name(field.name)
        length_prefix = self.format_length_prefix(field, f"len({value})")
        self.emit(depth, f"{write}({length_prefix})")
        if item.type in STRUCT_CODES:
            self.emit(depth, f"{write}(pack(f'>{{len({value})}}{STRUCT_CODES[item.type]}', *{value}))")
            return
        if item.struct is not None:
            self.emit(depth, f"if {value}.__class__ is Encoded: {write}({value}.data)")
        self.emit(depth, f"for {element} in {value}:")
        if item.struct is not None:
            self.emit_struct(depth + 1, item.struct, element, write)
            self.emit(depth + 1, "pass")  # a struct can have no fields in this version
        else:
            self.emit_value(depth + 1, item, element, write)
