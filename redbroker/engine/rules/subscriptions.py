"""The topics that the members of a consumer group subscribe to, by name and by pattern.

Patterns are those of RE2 (KIP-848) and match the whole name. RE2 takes linear time for any pattern, so a client cannot
block the worker with one. The length and the memory of a pattern are limited.
"""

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

PRINCIPAL_END = "\0"
"""Separates a principal from a pattern in a search key.

A search key is a pattern alone, or a principal, this character and a pattern. The second form matches only the topics
that the principal may see.
"""


class KnownTopic(NamedTuple):
    """A topic as the group last saw it. The id has 32 hex digits."""

    id: str
    partitions: int


@lru_cache(maxsize=256)
def compile_pattern(pattern: str) -> Callable[[str], Any]:
    """Compile an RE2 pattern, and return a function that matches a whole string against it.

    Raises INVALID_REGULAR_EXPRESSION if the pattern is invalid or too long.
    """
    if len(pattern) > PATTERN_LENGTH_MAX:
        raise KafkaError(ErrorCode.INVALID_REGULAR_EXPRESSION, f"The pattern exceeds {PATTERN_LENGTH_MAX} characters.")
    import re2  # imported late, because it takes 3 MB and few groups have patterns

    options = re2.Options()
    options.log_errors = False
    options.max_mem = PATTERN_BYTES_MAX
    try:
        return re2.compile(pattern, options).fullmatch  # type: ignore[no-any-return]
    except (re2.error, UnicodeError) as error:
        detail = error.args[0] if error.args else error
        reason = detail.decode(errors="replace") if isinstance(detail, bytes) else str(detail)
        raise KafkaError(
            ErrorCode.INVALID_REGULAR_EXPRESSION, f"{pattern[:100]!r} is not a valid RE2 pattern: {reason[:200]}."
        ) from None


class _MatchCache(NamedTuple):
    """The topics that patterns match, for one set of existing topics.

    `names` are these topics, and `matches` has the results by pattern. `previous_matches` has the results for the
    previous set of topics, and `added_names` are the topics that were created since. So a pattern with a previous
    result only needs to be tried on `added_names`.
    """

    names: Set[str]
    matches: dict[str, tuple[str, ...]]
    added_names: Set[str]
    previous_matches: Mapping[str, tuple[str, ...]]


class TopicMatcher:
    """A cache of the topics that patterns match. After a change of the topics, only the new names are matched.

    Each match takes microseconds, but there may be thousands of topics and groups.
    """

    def __init__(self) -> None:
        self._cache = _MatchCache(names=frozenset(), matches={}, added_names=frozenset(), previous_matches={})

    def match_topics(self, patterns: Collection[str], catalogue: Catalogue) -> dict[str, tuple[str, ...]]:
        """Return the sorted topic names that each pattern matches, and keep them in the cache."""
        if not patterns:
            return {}
        cache = self._cache  # read once: event loops in other threads may have other topics
        if cache.names != catalogue.keys() or len(cache.matches) > PATTERNS_MAX:
            names = frozenset(catalogue)
            cache = _MatchCache(names, matches={}, added_names=names - cache.names, previous_matches=cache.matches)
            self._cache = cache
        for pattern in patterns:
            if pattern in cache.matches:
                continue
            if pattern in cache.previous_matches:  # keep the matches that still exist, and try only the new topics
                matching_names = [name for name in cache.previous_matches[pattern] if name in cache.names]
                unchecked_names = cache.added_names
            else:
                matching_names = []
                unchecked_names = cache.names
            matching_names.extend(filter(compile_pattern(pattern), unchecked_names))
            cache.matches[pattern] = tuple(sorted(matching_names))
        return {pattern: cache.matches[pattern] for pattern in patterns}


TOPIC_MATCHER = TopicMatcher()


def resolve_subscriptions(
    names: Iterable[str],
    search_keys: Iterable[str],
    catalogue: Catalogue,
    visible: Visible | None = None,
    previous_matches: Mapping[str, tuple[str, ...]] = MappingProxyType({}),
) -> tuple[dict[str, KnownTopic], dict[str, tuple[str, ...]]]:
    """Return the existing topics among these names and patterns, and the names that each search key matches.

    A search key is a pattern, which may be preceded by a principal and `PRINCIPAL_END`. Empty keys are ignored. A key
    with a principal matches only the topics that the function `visible` allows this principal to see. Without
    `visible`, this process does not know the permissions, so such a key keeps its names from `previous_matches`.
    """
    sorted_keys = sorted({search_key for search_key in search_keys if search_key})
    patterns = {search_key.rpartition(PRINCIPAL_END)[2] for search_key in sorted_keys}
    names_by_pattern = TOPIC_MATCHER.match_topics(patterns, catalogue)
    matches = {}
    for search_key in sorted_keys:
        principal, _, pattern = search_key.rpartition(PRINCIPAL_END)
        if not principal:
            matches[search_key] = names_by_pattern[pattern]
        elif visible:
            matches[search_key] = visible(principal, names_by_pattern[pattern])
        else:
            matches[search_key] = previous_matches.get(search_key, ())
    subscribed_names = set(names).union(*matches.values())
    topics = {}
    for name in sorted(subscribed_names):
        if name in catalogue:
            topic = catalogue[name]
            topics[name] = KnownTopic(topic.id.hex, topic.partitions)
    return topics, matches


def convert_to_topic_ids(partitions: Iterable[tuple[str, int]], catalogue: Catalogue) -> frozenset[tuple[str, int]]:
    """Convert (topic name, partition) to (topic id, partition), and leave out topics that do not exist."""
    return frozenset((catalogue[topic].id.hex, partition) for topic, partition in partitions if topic in catalogue)
