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
    """Return the dead letters that only repeat the failure headers of a dead letter in another topic.

    A handler that reads a dead-letter topic can send an alert with `headers=ctx.headers`, which then looks like a dead
    letter. Of those with the same failure, the oldest is the real one; in a tie, one in a topic that is named like
    `orders.dlq`.
    """
    letters_by_failure: defaultdict[tuple[Original, str, int, str], list[Copy]] = defaultdict(list)
    for copy in copies:
        if copy.kind == "dead letter":
            letters_by_failure[copy.original, copy.group, copy.attempts, copy.error].append(copy)
    forwarded = []
    for letters in letters_by_failure.values():
        first = min(letters, key=lambda letter: (letter.record.timestamp, not _has_dlq_topic_name(letter)))
        forwarded += [letter for letter in letters if _is_forwarded_from(first, letter)]
    return forwarded


def separate_forwarded(copies: Sequence[Copy], groups_by_topic: Mapping[str, Collection[str]]) -> list[Copy]:
    """Return the copies, with each forwarded record as an original that has its own retries and dead letters.

    A forwarded record only looks like a dead letter, because a handler has passed on the headers of one.
    """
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
    """Return a retry or dead letter with the forwarded record on which its group has failed as its original, if any.

    The `candidates` carry the failure headers of the same original, so the headers of `copy` cannot show which has
    failed. A candidate has if the group reads its topic and the content is equal, unless `copy` is older and the group
    reads the original's topic, too.
    """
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
    return not _has_same_content(first, letter) or (_has_dlq_topic_name(first) and not _has_dlq_topic_name(letter))


def _has_same_content(first: Copy, second: Copy) -> bool:
    return first.record.key == second.record.key and first.record.value == second.record.value


def _has_dlq_topic_name(letter: Copy) -> bool:
    """Return whether the topic of a dead letter has a name such as `orders.dlq`."""
    return DEAD_LETTER_NAME.search(letter.position.topic) is not None
