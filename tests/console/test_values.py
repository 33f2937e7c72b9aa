"""How keys and values look: nothing is lost or changed, and hostile bytes are harmless and fast."""

import time

import orjson
import pytest

from redbroker.console.values import TEXT_CHARS, display_bytes


def test_json_keeps_its_digits_order_and_repeated_names() -> None:
    data = b'{"b":1.10,"a":12345678901234567890123,"a":[],"x":{"t":"a, \\"b\\" {"},"list":[1,{}]}'
    look = display_bytes(data)
    assert look.kind == "json"
    assert look.text == (
        '{\n  "b": 1.10,\n  "a": 12345678901234567890123,\n  "a": [],\n  "x": {\n    "t": "a, \\"b\\" {"\n  },\n'
        '  "list": [\n    1,\n    {}\n  ]\n}'
    )


@pytest.mark.parametrize(
    ("data", "kind", "preview"),
    [
        (None, "null", "null"),
        (b"", "empty", "empty"),
        (b"null", "text", "null"),
        (b"42", "text", "42"),
        (b"one\n  two", "text", "one two"),
        (b"{broken", "text", "{broken"),
        ("Łódź".encode(), "text", "Łódź"),
        (b"\x00\x00\x00\x07abc", "binary", "00 00 00 07 61 62 63  ····abc"),
        (b"caf\xe9", "binary", "63 61 66 e9  caf·"),
    ],
)
def test_each_kind_of_bytes_has_its_own_look(data: bytes | None, kind: str, preview: str) -> None:
    assert (display_bytes(data).kind, display_bytes(data).preview) == (kind, preview)


def test_a_hex_dump_has_offsets_and_ascii() -> None:
    assert display_bytes(b"\x00" + b"0123456789abcdefg").text.splitlines() == [
        "00000000  00 30 31 32 33 34 35 36  37 38 39 61 62 63 64 65  ·0123456789abcde",
        "00000010  66 67                                             fg",
    ]


def test_characters_that_deceive_readers_are_visible() -> None:
    assert display_bytes("admin\u202e\u200bx\ufeff".encode()).text == "admin\\u202e\\u200bx\\ufeff"
    assert display_bytes('{"a":"\u2066b"}'.encode()).text == '{\n  "a": "\\u2066b"\n}'
    assert display_bytes("a\u200db".encode()).text == "a\\u200db"
    assert display_bytes("👩\u200d💻 می\u200cخواهم".encode()).text == "👩\u200d💻 می\u200cخواهم"


def test_a_cut_inside_a_character_does_not_make_a_text_binary() -> None:
    for shift in range(4):
        assert display_bytes(b"a" * shift + "😀".encode() * 1000).preview.startswith("a" * shift + "😀")


def test_a_preview_can_show_a_place_far_behind() -> None:
    data = ("é" * 1_000 + "needle" + "é" * 1_000).encode()
    assert display_bytes(data).preview_at(2_000).startswith("…" + "é" * 20 + "needleé")
    assert display_bytes(data).preview_at(-1) == display_bytes(data).preview


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        b"[" * 1_000_000,
        b"[" * 500_000 + b"]" * 500_000,
        b"[" * 1_000 + b"]" * 1_000,
        orjson.dumps([{"a": 1, "b": "<b>"}] * 60_000),
        b'{"a":"' + b"\\\\" * 500_000 + b'"}',
        b'["' + b"x" * 1_000_000 + b'"]',
        b"\xff" * 1_000_000,
        "\u202e".encode() * 300_000,
        b" " * 1_000_000,
    ],
)
def test_a_value_of_1_mib_is_shown_fast_and_within_bounds(data: bytes) -> None:
    began = time.process_time()
    look = display_bytes(data)
    assert len(look.preview) < 1_500
    assert len(look.text) <= TEXT_CHARS
    assert look.is_cut == (len(data) > 10_000)
    assert time.process_time() - began < 1
