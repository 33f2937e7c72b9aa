"""How shapes are stored and listed."""

from dataclasses import dataclass

import pytest

from redbroker.app.shapes.describe import describe_read
from redbroker.app.shapes.shape import decode_shape, encode_shape, list_fields


@dataclass
class Line:
    sku: str


@dataclass
class Order:
    lines: list[Line]
    parent: Order | None
    token: str = "hunter2"


def test_a_shape_is_stored_whole_and_without_defaults() -> None:
    shape = describe_read(Order)
    data = encode_shape(shape)
    assert decode_shape(data) == shape
    assert data == encode_shape(describe_read(Order))
    assert b"hunter2" not in data


def test_the_fields_of_a_recursive_type_are_listed_once() -> None:
    assert list_fields(describe_read(Order)) == ["lines", "parent", "token", "lines.sku"]


@pytest.mark.parametrize(
    "nodes",
    [
        b"",
        b"\xff",
        b'{"kind":"later"}',
        b'{"kind":"any","later":1}',
        b'{"kind":"list"}',
        b'{"kind":"list","children":[1]}',
        b'{"kind":"list","children":[0],"limits":{"min_length":"a"}}',
    ],
)
def test_damaged_or_later_data_is_an_unknown_shape(nodes: bytes) -> None:
    assert "later version" in str(decode_shape(b'{"nodes":[%s]}' % nodes).unknown_reason)
