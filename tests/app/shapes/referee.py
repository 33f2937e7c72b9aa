"""Judges a verdict with the real encoder and decoder."""

import json
from collections.abc import Iterable
from typing import Any

import pytest

from redbroker.app.shapes.compare import Comparison, Finding, compare
from redbroker.app.shapes.describe import describe_read, describe_written
from redbroker.app.shapes.shape import decode_shape, encode_shape
from redbroker.app.values.encoding import BY_TYPE, build_serdes


def compare_types(sender: Any, reader: Any, earlier: list[Any] | None = None) -> Comparison:
    """Compare two types as another process does: from their stored shapes."""
    written = decode_shape(encode_shape(describe_written(sender)))
    read = decode_shape(encode_shape(describe_read(reader)))
    return compare(written, read, earlier=None if earlier is None else list(map(describe_written, earlier)))


def judge(sender: Any, reader: Any, values: Iterable[Any], *, exact_examples: bool = True) -> tuple[Comparison, int]:
    """Fail unless the verdict holds. Return it, and how many values were decoded to test a safe one.

    `exact_examples`: the sender must be able to write each example. It cannot if its validators reject a part.
    """
    comparison = compare_types(sender, reader)
    own = build_serdes("events", "value", sender, BY_TYPE).in_topic
    decode = build_serdes("events", "value", reader, BY_TYPE).in_topic.decode
    decoded_count = 0
    # What only takes a default must not fail either: with another history it is safe.
    if compare_types(sender, reader, earlier=[]).verdict == "safe":
        for value in values:
            try:
                data = own.encode(value)
            except ValueError:  # the sender cannot write it
                continue
            decode(data)
            decoded_count += 1
    for finding in comparison.findings:
        if not finding.is_break:
            continue
        data = json.dumps(finding.example).encode()
        if exact_examples:
            own.encode(own.decode(data))
        if finding.kind == "takes_default":
            assert not has_path(finding.example, finding.path.split(".")[1:]), finding
            check_default(finding, decode, data, is_alone=len(comparison.findings) == 1)
        else:
            with pytest.raises((ValueError, TypeError)):
                decode(data)
    return comparison, decoded_count


def check_default(finding: Finding, decode: Any, data: bytes, *, is_alone: bool) -> None:
    """Fail unless the reader takes the example in silence. Another finding may make it fail."""
    try:
        decode(data)
    except ValueError:
        assert not is_alone, finding


def has_path(value: Any, path: list[str]) -> bool:
    if isinstance(value, list):
        return bool(value) and all(has_path(item, path) for item in value)
    return not path or (isinstance(value, dict) and path[0] in value and has_path(value[path[0]], path[1:]))
