"""Commands are encoded correctly, and large arguments are not copied."""

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.redis.resp import LARGE_ARGUMENT_BYTES, ScriptPrefix, encode
from redbroker.engine.storage import Argument
from tests.support.storages import ONCE

words = st.one_of(st.binary(max_size=3000), st.text(max_size=50), st.integers(), st.binary().map(memoryview))


def flat(payload: object) -> bytes:
    return payload if isinstance(payload, bytes) else b"".join(payload)  # type: ignore[call-overload,no-any-return]


@pytest.mark.slow
@given(st.lists(words, min_size=1, max_size=8))
def test_commands_are_encoded_as_by_hiredis(command: list[Argument]) -> None:
    plain = tuple(bytes(word) if isinstance(word, memoryview) else word for word in command)
    assert flat(encode(command)) == hiredis.pack_command(plain)


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from([0, 1, b"1", "é", b"", bytes(2000)]), min_size=3, max_size=3)))
def test_similar_calls_are_encoded_as_by_hiredis(calls: list[list[Argument]]) -> None:
    prefix = ScriptPrefix(ONCE, (b"key",), argument_count=3, slot=0)
    for arguments in calls:
        assert flat(prefix.encode_similar(arguments)) == hiredis.pack_command(
            ("EVALSHA", ONCE.sha, 1, "key", *arguments)
        )


def test_a_buffer_that_has_changed_is_encoded_again() -> None:
    prefix = ScriptPrefix(ONCE, (b"key",), argument_count=2, slot=0)
    buffer = bytearray(b"old")
    prefix.encode_similar([buffer, 1])
    buffer[:] = b"new"
    assert b"new" in flat(prefix.encode_similar([buffer, 1]))


def test_large_arguments_are_not_copied_and_small_ones_are_joined() -> None:
    big = memoryview(bytes(LARGE_ARGUMENT_BYTES))
    segments = encode([b"XADD", b"key", big, b"tail", 1])
    assert isinstance(segments, list)
    assert [len(segment) >= LARGE_ARGUMENT_BYTES for segment in segments] == [False, True, False]
    assert segments[1] is big


@pytest.mark.parametrize("argument", [b"small", bytes(5000)])
def test_evalsha_becomes_eval_with_the_same_arguments(argument: bytes) -> None:
    prefix = ScriptPrefix(ONCE, (b"k1", b"k2"), 2, 0)
    payload = encode([1, argument], prefix.evalsha)
    assert flat(payload) == hiredis.pack_command((b"EVALSHA", ONCE.sha, 2, b"k1", b"k2", 1, argument))
    whole = prefix.with_source(payload)
    assert flat(whole) == hiredis.pack_command((b"EVAL", ONCE.source, 2, b"k1", b"k2", 1, argument))
    assert prefix.with_source(whole) is whole


def test_an_argument_of_another_type_is_rejected() -> None:
    with pytest.raises(TypeError):
        encode([1.5])  # type: ignore[list-item]
