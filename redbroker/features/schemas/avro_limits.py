"""Limits what an Avro value may cost, before fastavro reads it.

Nulls and empty records need no bytes, so five bytes can claim billions of them. And with records that are nested
deeply, fastavro's C code ends the process.
"""

import math
from collections.abc import Callable

from redbroker.base.value_limits import DEPTH_MAX, ITEMS_MAX, TOO_MANY, compute_item_limit
from redbroker.features.schemas.avro_types import Type
from redbroker.wire.record_set import read_varint

EMPTY_ITEMS_MAX = 10_000
"""Items of arrays that need no bytes, in one key or value."""
BASE_ITEMS = 50_000
ITEMS_PER_BYTE = 32
"""A value may have `BASE_ITEMS` fields and elements, and this many more for each of its bytes."""
SIZES = {"null": 0, "boolean": 1, "float": 4, "double": 8}


def build_limit_check(root: Type) -> Callable[[bytes], None]:
    """Return a function that raises ValueError if an encoded value of this type has too many items or levels.

    Counting the items is slow. So the function first computes from the type and the size of the value how many items it
    can have at worst, and counts them only if that exceeds the limit.
    """
    # At worst, each byte is an item, and brings along items that need no bytes, such as nulls.
    items_per_byte = 1 + _count_free_items(root, cache={})

    def check(data: bytes) -> None:
        possible_items = items_per_byte * (len(data) + 1)
        limit = BASE_ITEMS + ITEMS_PER_BYTE * len(data)
        # `compute_item_limit` is slow, and never returns less than ITEMS_MAX. So call it only if it can matter.
        if min(possible_items, limit) > ITEMS_MAX:
            limit = min(limit, compute_item_limit(data))
        if possible_items > limit:
            _Scan(data, limit).skip(root, depth=0)  # counts the items, and raises if there are too many

    return check


def _count_free_items(avro_type: Type, cache: dict[Type, float]) -> float:
    """Return how many free items a value of this type can have for each of its bytes, or infinity if there is no bound.

    An item is free if it takes no byte of its own in the encoding: a null, or a record, which is only its fields. Such
    items cost memory when they are decoded, although the value stays small.
    """
    if avro_type in cache:
        return cache[avro_type]
    cache[avro_type] = math.inf  # this is the result for a type that contains itself
    children = avro_type.children
    child_counts = [_count_free_items(child, cache) for child in children]
    count: float
    if avro_type.kind == "record":
        count = 1 + sum(child_counts)
    elif avro_type.kind == "union":
        # The index of the branch takes a byte, so even a null is not free here. Only nested types can have free items.
        nested_counts = [cache[child] for child in children if child.children]
        count = max(nested_counts, default=0)
    elif children:  # an array or a map
        item_type = children[0]
        free_per_item = child_counts[0]
        is_unbounded = free_per_item > BASE_ITEMS or _needs_no_bytes(item_type)
        count = math.inf if is_unbounded else free_per_item
    else:
        count = 1 if _needs_no_bytes(avro_type) else 0
    cache[avro_type] = count
    return count


def _needs_no_bytes(avro_type: Type) -> bool:
    """Return whether each value of this type is encoded as zero bytes."""
    if avro_type.kind == "record":
        return all(map(_needs_no_bytes, avro_type.children))
    return avro_type.kind == "null" or avro_type.is_empty_fixed


class _Scan:
    """Moves through the bytes of a value and counts its items, without creating them.

    Its methods raise ValueError if a limit is exceeded, and IndexError if the bytes do not match the type.
    """

    def __init__(self, data: bytes, item_limit: int) -> None:
        self._data = data
        self._item_limit = item_limit
        self._position = 0
        self._item_count = 0
        self._empty_item_count = 0

    def skip(self, avro_type: Type, depth: int) -> None:
        """Move past one value of this type, which is inside `depth` records, and count its fields and elements."""
        if avro_type.kind == "union":
            branch_index = self._read_non_negative()
            avro_type = avro_type.children[branch_index]
        if avro_type.kind == "record":
            if depth >= DEPTH_MAX:
                raise ValueError(f"it has more than {DEPTH_MAX} levels")
            self._add_items(len(avro_type.children))
            for field_type in avro_type.children:
                self.skip(field_type, depth + 1)
        elif avro_type.kind in ("array", "map"):
            self._skip_blocks(avro_type, depth)
        elif avro_type.kind in ("int", "long", "enum"):
            self._read_long()
        elif avro_type.kind in ("string", "bytes"):
            size = self._read_non_negative()
            self._position += size
        elif avro_type.kind == "fixed":
            self._position += avro_type.definition["size"]
        else:
            self._position += SIZES[avro_type.kind]

    def _skip_blocks(self, collection: Type, depth: int) -> None:
        """Move past an array or map. Avro writes it as blocks that each begin with their count, and then a 0."""
        while count := self._read_long():
            if count < 0:  # a negative count means that the block's size in bytes follows
                self._read_long()
                count = -count
            for index in range(count):
                start = self._position
                if collection.kind == "map":
                    self.skip(Type("string"), depth)  # the key
                self.skip(collection.children[0], depth)
                if index == 0:
                    # Check the limits for the whole block now, because looping over a huge count would take too long.
                    if self._position == start:  # the first item took no bytes, so none of them does
                        self._empty_item_count += count
                    if self._empty_item_count > EMPTY_ITEMS_MAX:
                        raise ValueError(f"its arrays have more than {EMPTY_ITEMS_MAX:,} nulls or empty records")
                    self._add_items(count)

    def _add_items(self, count: int) -> None:
        """Count further items. Raises ValueError if the total exceeds the limit."""
        self._item_count += count
        if self._item_count <= self._item_limit:
            return
        if self._item_limit >= ITEMS_MAX:  # a large value, for which the message of the general limit is true
            raise ValueError(TOO_MANY)
        raise ValueError(f"it has too many items for {len(self._data)} bytes")

    def _read_non_negative(self) -> int:
        """Read a length or the index of a branch. Raises IndexError if it is negative."""
        number = self._read_long()
        if number < 0:
            raise IndexError
        return number

    def _read_long(self) -> int:
        number, self._position = read_varint(self._data, self._position)
        return number
