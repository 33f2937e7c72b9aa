"""The topics that the members of a consumer group subscribe to, by name and by pattern.

Patterns are those of RE2 (KIP-848) and match the whole name. RE2 takes linear time for any pattern, so a client cannot
block the worker with one. The length and the memory of a pattern are limited.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from functools import lru_cache
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError

PATTERN_LENGTH_MAX = 10_000
PATTERN_BYTES_MAX = 1 << 20
"""Maximum memory of one compiled pattern."""
PATTERNS_MAX = 1_000
"""Maximum number of patterns in the cache."""


class TopicInfo(Protocol):
    """What a group needs to know about a topic."""

    @property
    def id(self) -> UUID: ...

    @property
    def partitions(self) -> int: ...


Catalogue = Mapping[str, TopicInfo]
"""All topics by name."""


Visible = Callable[[str, tuple[str, ...]], tuple[str, ...]]
"""Returns those of the topics that a principal may describe."""

OWNER_END = "\0"
"""A search is a pattern, or a principal, this character and a pattern: it finds only what the principal may see."""


class Known(NamedTuple):
    """A topic as the group last saw it. The id has 32 hex digits."""

    id: str
    partitions: int


@lru_cache(maxsize=256)
def matcher(pattern: str) -> Callable[[str], Any]:
    """The function that matches topic names. Raises INVALID_REGULAR_EXPRESSION for an invalid pattern."""
    if len(pattern) > PATTERN_LENGTH_MAX:
        raise KafkaError(ErrorCode.INVALID_REGULAR_EXPRESSION, f"The pattern exceeds {PATTERN_LENGTH_MAX} characters.")
    import re2  # few groups have patterns, and it takes 3 MB

    options = re2.Options()
    options.log_errors = False
    options.max_mem = PATTERN_BYTES_MAX
    try:
        return re2.compile(pattern, options).fullmatch  # type: ignore[no-any-return]
    except (re2.error, UnicodeError) as wrong:
        why = wrong.args[0] if wrong.args else wrong
        why = (why.decode(errors="replace") if isinstance(why, bytes) else str(why))[:200]
        raise KafkaError(
            ErrorCode.INVALID_REGULAR_EXPRESSION, f"{pattern[:100]!r} is not a valid RE2 pattern: {why}."
        ) from None


class _Found(NamedTuple):
    """What patterns match in `names`, and what they matched before the names `added` came."""

    names: Set[str]
    matches: dict[str, tuple[str, ...]]
    added: Set[str]
    before: Mapping[str, tuple[str, ...]]


class Matches:
    """A cache of the topics that patterns match. After a change of the topics, only the new names are matched.

    Each match takes microseconds, but there may be thousands of topics and groups.
    """

    def __init__(self) -> None:
        self._last = _Found(frozenset(), {}, frozenset(), {})

    def of(self, patterns: Collection[str], catalogue: Catalogue) -> dict[str, tuple[str, ...]]:
        """The sorted names that each pattern matches."""
        if not patterns:
            return {}
        last = self._last  # read once: event loops in other threads may have other topics
        if last.names != catalogue.keys() or len(last.matches) > PATTERNS_MAX:
            names = frozenset(catalogue)
            last = self._last = _Found(names, {}, names - last.names, last.matches)
        for each in patterns:
            if each not in last.matches:
                kept, new = (last.before[each], last.added) if each in last.before else ((), last.names)
                found = [name for name in kept if name in last.names] + [*filter(matcher(each), new)]
                last.matches[each] = tuple(sorted(found))
        return {each: last.matches[each] for each in patterns}


MATCHES = Matches()


def resolve(
    names: Iterable[str],
    searches: Iterable[str],
    catalogue: Catalogue,
    visible: Visible | None = None,
    before: Mapping[str, tuple[str, ...]] = MappingProxyType({}),
) -> tuple[dict[str, Known], dict[str, tuple[str, ...]]]:
    """Return the existing topics of these names and searches, and the names that each search finds.

    Without `visible`, this process does not know the permissions. Searches of a principal then keep their names in `before`.
    """
    owners = {each: each.rpartition(OWNER_END)[0] for each in sorted(set(filter(None, searches)))}
    found = MATCHES.of({each.rpartition(OWNER_END)[2] for each in owners}, catalogue)
    matches = {}
    for search, owner in owners.items():
        matches[search] = found[search.rpartition(OWNER_END)[2]]
        if owner:
            matches[search] = visible(owner, matches[search]) if visible else before.get(search, ())
    read = set(names).union(*matches.values())
    return (
        {name: Known(catalogue[name].id.hex, catalogue[name].partitions) for name in sorted(read) if name in catalogue},
        matches,
    )


def with_ids(partitions: Iterable[tuple[str, int]], catalogue: Catalogue) -> frozenset[tuple[str, int]]:
    """(topic name, partition) as (topic id, partition), without topics that do not exist."""
    return frozenset((catalogue[topic].id.hex, number) for topic, number in partitions if topic in catalogue)
