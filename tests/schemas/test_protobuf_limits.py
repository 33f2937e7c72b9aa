"""Messages and numbers are counted before they are created."""

from __future__ import annotations

import contextlib
from random import Random

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, SourceCodeInfo

from redbroker.schemas import protobuf_limits
from redbroker.schemas.protobuf_limits import check_of


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protobuf_limits, "ITEMS_MAX", 1_000)


CHECK = check_of(FileDescriptorProto.DESCRIPTOR)
FIELDS = 1_000 // len(FieldDescriptorProto.DESCRIPTOR.fields)


@pytest.mark.parametrize(
    "file",
    [
        FileDescriptorProto(message_type=[{"field": [{}] * FIELDS}]),
        FileDescriptorProto(source_code_info=SourceCodeInfo(location=[{"path": [300] * 1_000}])),
        FileDescriptorProto(dependency=[""] * 1_001),
    ],
    ids=["messages", "packed", "texts"],
)
def test_too_many_items_are_undecodable(file: FileDescriptorProto) -> None:
    for before in (b"", b"\xfb\7\x08\1\xfc\7"):  # an unknown group
        with pytest.raises(ValueError, match="fields and elements"):
            CHECK(before + file.SerializeToString())


def test_long_texts_pass_and_changed_bytes_raise_nothing_else() -> None:
    data = FileDescriptorProto(
        message_type=[{"field": [{"number": 1}] * 9}] * 2, syntax="x" * 9_000
    ).SerializeToString()
    assert CHECK(data) == data
    random = Random(1)
    for at in random.choices(range(90), k=400):
        with contextlib.suppress(ValueError):
            CHECK(data[:at] + random.randbytes(2) + data[at + 1 :])
