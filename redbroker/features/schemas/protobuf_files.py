"""The descriptors of .proto files, and the path by which a record names one of the messages in its file.

A path has one index for each level: (2, 0) is the first message that is nested in the third message of the file.
"""

import base64
import re
from typing import TYPE_CHECKING, Any

from redbroker.wire.record_set import read_varint, to_varint

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor, FileDescriptor
    from google.protobuf.descriptor_pb2 import FileDescriptorProto
    from google.protobuf.descriptor_pool import DescriptorPool

DEPTH_MAX = 100
BLOCKS = re.compile(
    r"""//.*|/\*(?s:.*?)(?:\*/|\Z)|"(?:[^"\\]|\\.)*"?|'(?:[^'\\]|\\.)*'?|\bmessage\s+(\w+)\s*\{|([{}])"""
)
"""In a .proto file: comments, strings, the start of a message, and other braces."""


def encode_file(file: FileDescriptor) -> str:
    """Return the descriptor of a file in base64, as the registry has it with `format=serialized`."""
    return base64.b64encode(file.serialized_pb).decode()


def decode_file(encoded: str, name: str) -> FileDescriptorProto:
    """Decode base64 to a `FileDescriptorProto`, and give it this name. Raises ValueError if it is not base64."""
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    file = FileDescriptorProto.FromString(base64.b64decode(encoded, validate=True))
    file.name = name
    return file


def parse_outline(source: str) -> FileDescriptorProto:
    """Parse the source of a .proto file to a `FileDescriptorProto` with only the names and nesting of its messages."""
    file = decode_file(encoded="", name="")  # an empty descriptor
    # One entry for the file and for each open `{`: the list to which the messages in that block are added, or None if
    # the block is no message (an enum, for example). Comments and strings also match BLOCKS, but fill neither group.
    open_blocks: list[Any] = [file.message_type]
    for message_name, brace in BLOCKS.findall(source):
        if message_name:
            message = open_blocks[-1].add(name=message_name)
            open_blocks.append(message.nested_type)
        elif brace == "{":
            open_blocks.append(None)
        elif brace == "}":
            open_blocks.pop()
    return file


def build_pool(file: FileDescriptorProto, imported_files: dict[str, FileDescriptorProto]) -> DescriptorPool:
    """Build a descriptor pool with a file and all that it imports: from `imported_files`, or else built-in files."""
    from google.protobuf import descriptor_pool

    pool = descriptor_pool.DescriptorPool()
    added_names = set()

    def add_with_imports(importer: FileDescriptorProto) -> None:
        added_names.add(importer.name)
        for name in importer.dependency:
            if name in added_names:
                continue
            dependency = imported_files.get(name)
            if dependency is None:
                built_in = descriptor_pool.Default().FindFileByName(name)
                dependency = decode_file(encode_file(built_in), name)
            add_with_imports(dependency)
        pool.Add(importer)

    add_with_imports(file)
    return pool


def resolve_path(file: FileDescriptorProto, path: tuple[int, ...]) -> list[str]:
    """Return the names of the nested messages that `path` selects in a .proto file, the outermost first.

    The path has an index for each level: (2, 0) is the first message inside the file's third message. Raises ValueError
    if there is no such message.
    """
    names = []
    messages = file.message_type
    for index in path:
        if not 0 <= index < len(messages):
            raise ValueError("it names a message that its Protobuf schema does not have")
        names.append(messages[index].name)
        messages = messages[index].nested_type
    return names


def encode_path(descriptor: Descriptor) -> bytes:
    """Encode which message of its .proto file `descriptor` is, as Confluent's serializers do after the schema id.

    The path has an index for each level: (2, 0) is the first message inside the file's third message. It is encoded as
    varints: the number of indexes, and then the indexes. The path (0,) is shortened to a single zero byte.
    """
    file = decode_file(encode_file(descriptor.file), name="")
    name_in_package = descriptor.full_name.removeprefix(file.package).lstrip(".")
    path = []
    messages = file.message_type
    for name in name_in_package.split("."):
        index = [message.name for message in messages].index(name)
        path.append(index)
        messages = messages[index].nested_type
    if path == [0]:
        return b"\0"
    return b"".join(to_varint(number) for number in (len(path), *path))


def read_path(data: bytes) -> tuple[tuple[int, ...], int]:
    """Read the indexes at the start of a value, which say which message of the .proto file it is.

    Returns them, one for each level of nesting, and the position at which the message's bytes begin. Raises ValueError
    if they are malformed.
    """
    if data[:1] == b"\0":  # short for the path (0,): the first message of the file
        return (0,), 1
    path = []
    try:
        depth, position = read_varint(data, 0)
        if depth <= DEPTH_MAX:
            for _ in range(depth):
                index, position = read_varint(data, position)
                path.append(index)
    except Exception:
        path = []
    if not path:
        raise ValueError("it does not say which Protobuf message it is")
    return tuple(path), position
