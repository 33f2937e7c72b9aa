"""Reads an Avro value that is within RedBroker's limits, but has more levels than fastavro reads.

fastavro has a fixed limit, for which the records that `reduce_schema` adds count, too.
"""

from collections.abc import Callable
from io import BytesIO
from typing import Any

from redbroker.features.schemas.avro_types import Type


class DeepReader:
    """Follows the nesting of a value itself, and leaves only primitive types to `read_primitive`, fastavro's reader."""

    def __init__(self, data: bytes, read_primitive: Callable[[BytesIO, str], Any]) -> None:
        self._stream = BytesIO(data)
        self._read_primitive = read_primitive

    def read(self, avro_type: Type) -> Any:
        """Return the next value as fastavro does with the schema of `reduce_schema`. Check its limits first.

        Raises EOFError or IndexError if the bytes do not match the type.
        """
        wrapper_key = None
        if avro_type.kind == "union":
            index = self._read_long()
            wrapper_key = None if avro_type.is_optional else str(index)
            avro_type = avro_type.children[index]
        value: Any
        if avro_type.kind == "record" or avro_type.is_empty_fixed:
            value = {}
            for field, field_type in avro_type.fields:  # a comprehension would need one more frame for each level
                value[field["name"]] = self.read(field_type)
        elif avro_type.kind in ("array", "map"):
            value = self._read_blocks(avro_type)
        elif avro_type.kind == "fixed":
            value = self._stream.read(avro_type.definition["size"])
            if len(value) < avro_type.definition["size"]:
                raise EOFError
        elif avro_type.kind == "enum":
            value = self._read_long()
        else:
            value = self._read_primitive(self._stream, avro_type.kind)
        return value if wrapper_key is None else {wrapper_key: value}

    def _read_blocks(self, collection: Type) -> Any:
        """Return the next array or map."""
        keys = []
        items = []
        while count := self._read_long():
            if count < 0:  # the block's size in bytes follows
                self._read_long()
            for _ in range(abs(count)):
                if collection.kind == "map":
                    keys.append(self._read_primitive(self._stream, "string"))
                items.append(self.read(collection.children[0]))
        return dict(zip(keys, items, strict=True)) if collection.kind == "map" else items

    def _read_long(self) -> int:
        return int(self._read_primitive(self._stream, "long"))
