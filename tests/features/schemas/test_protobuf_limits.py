"""Messages and numbers are counted before they are created."""

import contextlib
from random import Random

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, SourceCodeInfo

from redbroker import Protobuf, SerializationError
from redbroker.base import value_limits
from redbroker.features.schemas import protobuf_limits
from redbroker.features.schemas.protobuf_limits import build_limit_check
from tests.support.schemas import orders_with


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protobuf_limits, "ITEMS_MAX", 1_000)
    monkeypatch.setattr(value_limits, "ITEMS_MAX", 1_000)
    monkeypatch.setattr(value_limits, "ITEMS_PER_BYTE", 0)


CHECK = build_limit_check(FileDescriptorProto.DESCRIPTOR)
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


@pytest.mark.slow
def test_long_texts_pass_and_changed_bytes_raise_nothing_else() -> None:
    data = FileDescriptorProto(
        message_type=[{"field": [{"number": 1}] * 9}] * 2, syntax="x" * 9_000
    ).SerializeToString()
    assert CHECK(data) == data
    random = Random(1)
    for at in random.choices(range(90), k=400):
        with contextlib.suppress(ValueError):
            CHECK(data[:at] + random.randbytes(2) + data[at + 1 :])


async def test_fields_that_are_not_set_count_less_in_a_message_than_in_a_dict() -> None:
    schema = Protobuf(FileDescriptorProto)
    file = {"message_type": [{"field": [{}] * FIELDS}]}
    async with orders_with(FileDescriptorProto, schema) as (orders, t):
        await orders.send(FileDescriptorProto(**file))
        assert await t.sent("orders") == [FileDescriptorProto(**file)]
    async with orders_with(dict, schema) as (orders, _):
        with pytest.raises(SerializationError, match="fields and elements"):
            await orders.send(file)


def test_a_message_that_is_large_when_compressed_may_have_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_limits, "ITEMS_PER_BYTE", 8)
    data = FileDescriptorProto(public_dependency=Random(1).choices(range(99), k=5_000)).SerializeToString()
    assert CHECK(data) == data
