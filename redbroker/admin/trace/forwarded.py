"""Separates dead letters from the records to which a handler has passed on their headers. There is no I/O here.

A handler may read a dead-letter topic, and send an alert with `headers=ctx.headers`. The alert then looks like a dead
letter of the same failure. If a group fails on the alert, its copies name the origin of that dead letter, too.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.trace.copy_reader import DEAD_LETTER_NAME
from redbroker.admin.trace.record_kinds import Copy, Original

if TYPE_CHECKING:
    from redbroker.admin.trace.lines import RecordPosition


def find_forwarded(copies: Sequence[Copy]) -> list[Copy]:
    """Return the dead letters that only repeat the failure headers of a dead letter in another topic."""
    letters_by_failure: defaultdict[tuple[Original, str, int, str], list[Copy]] = defaultdict(list)
    for copy in copies:
        if copy.kind == "dead letter":
            letters_by_failure[copy.original, copy.group, copy.attempts, copy.error].append(copy)
    forwarded = []
    for letters in letters_by_failure.values():
        first = min(letters, key=lambda letter: (letter.record.timestamp, not _is_in_named_topic(letter)))
        forwarded += [letter for letter in letters if _is_forwarded_from(first, letter)]
    return forwarded


def separate_forwarded(copies: Sequence[Copy], groups_by_topic: Mapping[str, Collection[str]]) -> list[Copy]:
    """Return the copies, with each forwarded record as an original that has its own retries and dead letters."""
    originals: dict[RecordPosition, Copy] = {}
    originals_by_origin: defaultdict[Original, list[Copy]] = defaultdict(list)
    for letter in find_forwarded(copies):
        identity = Original(max(0, letter.record.timestamp), letter.position)
        originals[letter.position] = Copy("original", letter.position, letter.record, identity)
        originals_by_origin[letter.original].append(originals[letter.position])
    separated = []
    for copy in copies:
        candidates = originals_by_origin.get(copy.original, [])
        separated.append(originals.get(copy.position) or _reassign(copy, candidates, groups_by_topic))
    return separated


def _reassign(copy: Copy, candidates: Sequence[Copy], groups_by_topic: Mapping[str, Collection[str]]) -> Copy:
    """Return a retry or dead letter with the forwarded record on which its group has failed as its original, if any."""
    reads_origin = copy.group in groups_by_topic.get(copy.original.position.topic, ())
    for candidate in candidates:
        reads_candidate = copy.group in groups_by_topic.get(candidate.position.topic, ())
        is_origin_possible = reads_origin and copy.record.timestamp < candidate.record.timestamp
        if reads_candidate and _has_same_content(copy, candidate) and not is_origin_possible:
            return copy._replace(original=candidate.original, names_other_origin=True)
    return copy


def _is_forwarded_from(first: Copy, letter: Copy) -> bool:
    """Return False if `letter` may be a second failure, as after a resend to a service with another `dlq=`."""
    if letter.position.topic == first.position.topic:
        return False
    return not _has_same_content(first, letter) or (_is_in_named_topic(first) and not _is_in_named_topic(letter))


def _has_same_content(first: Copy, second: Copy) -> bool:
    return first.record.key == second.record.key and first.record.value == second.record.value


def _is_in_named_topic(letter: Copy) -> bool:
    """Return whether the topic of a dead letter has a name such as `orders.dlq`."""
    return DEAD_LETTER_NAME.search(letter.position.topic) is not None
