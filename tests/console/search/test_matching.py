"""A search misses no record: whatever matches a field also stops `find` in the bytes of its batch."""

import json
import random
import re

import pytest

from redbroker.base.errors import UsageError
from redbroker.console.search.matching import CHARS_MAX, EVERYTHING, build_pattern
from redbroker.wire.record_set import Record, join_records

RECORD = Record(0, 1000, "Zoë".encode(), b'{"code": "A-17",\n "n": 5}', [("trace", b"\xff\x00id"), ("empty", None)])


@pytest.mark.parametrize(
    ("words", "kind", "ignore_case", "matches"),
    [
        ("a-17", "text", True, True),
        ("a-17", "text", False, False),
        ("ZOË", "text", True, True),
        ("TRACE", "text", True, True),
        ("A.17", "text", True, False),
        ("Zoë", "key", False, True),
        ("Zo", "key", False, False),
        (r"^\{.*\}$", "regex", False, True),
        (r"^zo.$", "regex", True, True),
        (r"\bcode\b", "regex", False, True),
        (r"\bcod\b", "regex", False, False),
        (r"[$^]|^id", "regex", False, False),
        (r"\Q^\E|n\": 5", "regex", False, True),
        (r".*17.*", "regex", False, True),
        ("", "text", True, True),
    ],
)
def test_what_matches_is_also_found_in_the_bytes(words: str, kind: str, ignore_case: bool, matches: bool) -> None:
    found = build_pattern(words, kind, ignore_case=ignore_case)
    assert found.matches(RECORD) == matches
    if matches:
        payload = bytes(join_records([RECORD], 0)[0])
        assert 0 <= found.find(payload, 0) < len(payload)


def test_find_returns_minus_one_at_the_end() -> None:
    assert EVERYTHING.find(b"abc", 3) == -1


def test_wrong_words_are_explained() -> None:
    with pytest.raises(UsageError, match=r"not a regular expression: missing \): a\("):
        build_pattern("a(", "regex")
    with pytest.raises(UsageError, match="by = name is unknown"):
        build_pattern("a", "name")
    with pytest.raises(UsageError, match=r"longer than 1,000"):
        build_pattern("a" * 1001)


@pytest.mark.slow
def test_an_expression_that_would_block_the_console_is_rejected() -> None:
    letters = bytes(random.Random(1).choices(b"ab", k=1_000_000))
    for slow in ("a[ab]{900}c", "[ab]*a[ab]{990}c"):
        with pytest.raises(UsageError, match="too slow; fix: use"):
            build_pattern(slow, "regex").find(letters, 0)
    with pytest.raises(UsageError, match="too slow"):
        build_pattern(".{0,900}b|.{0,900}c|.{0,900}d", "regex")
    for fast in (r'"(name|id)": *"[^"]{1,80}"', r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", r"a[ab]*c"):
        assert build_pattern(fast, "regex").find(letters, 0) == -1
    across_slices = b"x" * 3_000 + b"a" * 900 + b"c"
    assert build_pattern("a[ab]{850}c", "regex").find(across_slices, 0) >= 3_000


ESCAPE_CASES = [
    ("Köln", rb'"K\u00f6ln"', True),
    ("Köln", rb'"K\u00F6ln"', True),
    ("Köln", '"Köln"'.encode(), True),
    ("a😀b", rb'"a\ud83d\uDE00b"', True),
    ("a😀b", rb'"a\ud83d\ude01b"', False),
    ("a/b", rb'"a\/b"', True),
    ('say "hi"', rb'"say \"hi\""', True),
    ("ö", rb'"K\\u00f6ln"', False),  # a backslash, and then u00f6
    (r"K\u00f6ln", rb'"K\\u00f6ln"', True),
    (r"K\u00f6ln", rb'"K\u00f6ln"', True),
    (r"K\u00f6ln", '"Köln"'.encode(), False),
]


@pytest.mark.parametrize(("text", "value", "matches"), ESCAPE_CASES)
def test_a_text_is_found_behind_the_escapes_of_json(text: str, value: bytes, matches: bool) -> None:
    record = Record(0, 1000, None, value, [])
    payload = bytes(join_records([record], 0)[0])
    for pattern in (
        build_pattern(text, ignore_case=False),
        build_pattern(text.upper()),
        build_pattern(re.escape(text), "regex"),
    ):
        assert pattern.matches(record) == matches
        assert pattern.find(payload, 0) >= 0 or not matches


def test_a_match_is_located_among_the_stored_bytes() -> None:
    value = json.dumps(["😀ä" * 50, "Köln"]).encode()
    assert build_pattern("Köln").locate(value) == value.index(b"K")
    assert build_pattern("öln").locate(value) == value.index(b"K") + 1
    assert build_pattern("Bonn").locate(value) == -1


def test_the_longest_text_may_have_only_characters_that_can_be_escaped() -> None:
    text = "".join(map(chr, range(0x400, 0x400 + CHARS_MAX)))
    record = Record(0, 1000, None, json.dumps(text).encode(), [])
    pattern = build_pattern(text)
    assert pattern.matches(record)
    assert pattern.find(bytes(join_records([record], 0)[0]), 0) >= 0


@pytest.mark.parametrize(
    ("text", "kind"), [("Zürich", "text"), (r"order-\d+", "regex"), ("foo.*bar", "regex"), (r"[A-Z]{3}\W\d", "regex")]
)
def test_an_escape_alone_does_not_make_a_search_decode_a_record(text: str, kind: str) -> None:
    value = json.dumps({"name": "Jörg Müller", "inner": json.dumps({"city": "Köln"})}).encode()
    assert build_pattern(text, kind).find(value, 0) == -1


def test_no_expression_misses_a_match_behind_escapes() -> None:
    atoms = r"""a b ö Ö 😀 " / \\ \n . \. \W \S \s \w \pL \p{Latin} \PN \xf6 \x{1F600} \042 { ] [ab] [^a] [A-z] [!-/]
        [[:punct:]] [\]"] (a|") (?:ö|b) (?P<name>.) (?i:Ö) ^ $ \b""".split()  # noqa: SIM905
    draw = random.Random(1)
    match_count = 0
    for _ in range(1_000):
        parts = [atom + draw.choice(["", "", "", "+", "?", "{2}"]) for atom in draw.sample(atoms, 3)]
        pattern = build_pattern("".join(parts), "regex", ignore_case=draw.random() < 0.5)
        for _ in range(10):
            value = json.dumps("".join(draw.choices('abö😀"/\\\n.{]', k=8))).replace("/", r"\/").encode()
            if pattern.matches(Record(0, 1000, None, value, [])):
                match_count += 1
                assert pattern.find(b"x" + value + b"x", 0) >= 0, (parts, value)
    assert match_count > 500
