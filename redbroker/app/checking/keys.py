"""Compares the keys of a sender with those of a reader. There is no I/O here."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.app.declarations.parts import RAW_KEY, Part
from redbroker.app.shapes.compare import WHOLE_VALUE, Finding, compare
from redbroker.app.shapes.shape import UNREADABLE, Node, Shape
from redbroker.engine.reports.declarations import KEY_KINDS

if TYPE_CHECKING:
    from redbroker.app.checking.parties import Party
    from redbroker.app.checking.samples import Sample

KEY = "The key"
TEXT = Shape((Node("text"),))
EARLIER_RELEASE = "has RedBroker 0.12.0, which does not store that type"


def get_key(party: Party) -> Part | None:
    """Return the type of a party's keys, or None if it has not stored that."""
    return next((part for part in party.types[0].parts if part.kind in KEY_KINDS), None)


def compare_keys(sender: Party, reader: Party, sample: Sample, old_senders: Sequence[Party] = ()) -> list[Finding]:
    """Return the keys that the reader cannot read, or may not. `old_senders` are what `sender` replaces."""
    sent = get_key(sender)
    read = get_key(reader)
    if reader.is_queue or read == RAW_KEY:
        return []
    if any(key is None and party.types[0].shape is None for key, party in ((sent, sender), (read, reader))):
        return []  # nothing is known of it, which the comparison of the values says
    old_keys = [get_key(party) for party in old_senders]
    newest_keys = [record.key for record, _ in sample.records if record.key is not None]
    if sent in (None, RAW_KEY) and sample.records and not newest_keys:  # it declares no keys, and sends none
        return []
    if read is None:
        is_unchanged = bool(old_keys) and all(old_key == sent for old_key in old_keys)
        return [] if is_unchanged else _doubt(f"the reader {EARLIER_RELEASE}")
    reads_text = read.kind == "key" and read.shape == TEXT
    if sent is not None and sent != RAW_KEY:
        if reads_text and sent.kind != "custom_key":  # JSON is text, too
            return []
        return _compare_types(sent, read, [key.shape for key in old_keys if key and key.shape])
    if reads_text and all(map(_is_text, newest_keys)):
        return []
    return _doubt(f"the sender {EARLIER_RELEASE if sent is None else 'declares no type for it'}")


def _compare_types(sent: Part, read: Part, earlier: Sequence[Shape]) -> list[Finding]:
    written = sent.shape or UNREADABLE
    accepted = read.shape or UNREADABLE
    for side, shape in (("sender", written), ("reader", accepted)):
        if shape.unknown_reason is not None:
            return _doubt(f"in the {side}, {shape.unknown_reason}")
    if sent.kind != read.kind or (written == TEXT and accepted != TEXT):
        example = "a@0/1" if sent.kind == "windowed_key" else "a"
        sentence = f"is {sent.name} in the sender, and {read.name} in the reader"
        if written == TEXT or sent.kind == "windowed_key":  # neither is JSON
            return [Finding(KEY, "rejected", sentence, example)]
        return [Finding(KEY, "unknown", sentence)]
    if accepted == TEXT:
        return []
    findings = compare(written, accepted, earlier=earlier).findings
    paths = [KEY if finding.path == WHOLE_VALUE else f"{KEY} {finding.path}" for finding in findings]
    return [replace(finding, path=path) for finding, path in zip(findings, paths, strict=True)]


def _doubt(reason: str) -> list[Finding]:
    return [Finding(KEY, "unknown", f"cannot be compared: {reason}")]


def _is_text(key: bytes) -> bool:
    try:
        bytes(key).decode()
    except UnicodeDecodeError:
        return False
    return True
