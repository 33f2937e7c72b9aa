"""The names of the topics for failed records: `orders.billing.retry-1` for a next attempt, and `billing.dlq`.

The stem of a retry topic's name is the part before `.retry-N`.
"""

import hashlib
import re
from collections.abc import Collection, Container, Iterable
from typing import NamedTuple

SIMPLE_GROUP = re.compile(r"[A-Za-z0-9-]+")
"""Group names that can be part of a topic name. Without `.` and `_`, because in Kafka `a.b` and `a_b` collide."""
STEM_TOPIC_LENGTH = 150
"""A retry topic's name begins with up to this many characters of its topic's name."""
PART_LENGTH = 100
"""A name that begins with the group has up to this many characters of the group, and as many of the topic."""
SIMPLE_LENGTH_MAX = 238
"""Length of topic and group together up to which `topic.group.retry-20` is a valid name."""
VALID_GROUP = re.compile(r"[A-Za-z0-9._-]{1,245}")
"""Group names for which `GROUP.dlq` is a valid name."""
RERUN_SUFFIX = ".retry-0"
"""The end of the name of a topic with repairs: records that a user has sent to one group again."""
RETRY_TOPIC = re.compile(r"(?P<stem>.+)\.retry-[0-9]+")
USUAL_DEAD_LETTER_TOPIC = re.compile(r"(?i)dlq|dlt|dead|fail|error")
DEAD_LETTER_RETENTION_MS = 30 * 86_400_000
"""What apps write on their dead-letter topics. It counts as a default, so it must not change."""


class Reader(NamedTuple):
    """A group, and one topic that it reads."""

    group: str
    topic: str


def choose_retry_topic(topic: str, group: str, attempt: int, existing: Container[str] = ()) -> str:
    """Return the name of the topic in which records wait after their attempt number `attempt` has failed.

    The name is unique to this topic and group. Normally it begins with the topic: `orders.billing.retry-1`. But if the
    variant that begins with the group, `billing.orders.HASH.retry-1`, is among the `existing` topics, that is used.
    """
    group_first_name = format_group_retry_topic(topic, group, attempt)
    return (
        group_first_name if group_first_name in existing else f"{_make_topic_first_stem(topic, group)}.retry-{attempt}"
    )


def format_group_retry_topic(topic: str, group: str, attempt: int) -> str:
    """Return the name of a retry topic that begins with the group: `group.topic.HASH.retry-N`.

    This is for a team that consumes another team's topic, but may only use topics that begin with its own prefix. Once
    a topic with this name exists, all members of the group use it instead of `topic.group.retry-N`.
    """
    return f"{_make_group_first_stem(topic, group)}.retry-{attempt}"


def list_own_dead_letter_topics(topic: str, group: str) -> list[str]:
    """Return the possible names of the topic for the dead letters of a group without `dlq=`, the preferred one first.

    That is `billing.dlq`, for all topics that the group reads. It has a hash if no topic can have the group's name, and
    is left out if it is `topic` itself. The last name is only for this topic and group. All begin with the group, so
    that they have the prefix of its team. No queue has the same topic, because no queue can have the name of a group.
    """
    prefix = _make_valid_group(group)[:PART_LENGTH].lstrip("-") or "group"  # commands would read `-` as an option
    usual_name = f"{group}.dlq" if VALID_GROUP.fullmatch(group) else f"{prefix}.{_hash_names('', group)}.dlq"
    spare_name = f"{prefix}.{_hash_names(topic, group)}.dlq"
    return [spare_name] if usual_name == topic else [usual_name, spare_name]


def list_rerun_topics(topic: str, group: str, existing: Collection[str], attempt: int = 0) -> list[str]:
    """Return the possible names of a retry topic that a user sends records to. Attempt 0 is for those that run again.

    The preferred name is first. If a retry topic of the group begins with the group, only that form is possible: its
    service may not read the usual one.
    """
    group_first_name = format_group_retry_topic(topic, group, attempt)
    group_first_prefix = group_first_name.removesuffix(str(attempt))
    if any(name.startswith(group_first_prefix) for name in existing):
        return [group_first_name]
    return [choose_retry_topic(topic, group, attempt), group_first_name]


def is_rerun_topic(name: str, group: str, topics: Collection[str]) -> bool:
    """Return whether the topic `name` has the repairs of a group. `topics` are the names of all topics."""
    if not name.endswith(RERUN_SUFFIX):
        return False
    stem = name.removesuffix(RERUN_SUFFIX)
    sources = [topic for topic in topics if may_be_stem(stem, topic)]
    if named_source := read_retry_source(stem, group):  # it may be deleted
        sources.append(named_source)
    return any(name in list_rerun_topics(source, group, existing=()) for source in sources)


def build_retry_pattern(topic: str, group: str) -> str:
    """Return an RE2 pattern that matches all retry topics of a topic and group, in any naming scheme and attempt."""
    alternatives = "|".join(re.escape(stem) for stem in sorted(list_retry_stems(topic, group)))
    return f"({alternatives})\\.retry-[0-9]+"


def list_retry_stems(topic: str, group: str) -> set[str]:
    """Return all names that the retry topics of a topic and group can have, without the suffix `.retry-N`.

    These are the name that begins with the topic, the one that begins with the group, and the plain `topic.group`,
    which stored topics can have. That one is ambiguous (topic `a.b` with group `c`, or topic `a` with group `b.c`), so
    several groups can share such a topic. Its consumers must therefore check each record's `History.group`.
    """
    plain_stems = [f"{topic}.{group}"] if re.fullmatch(r"[A-Za-z0-9._-]+", group) else []
    return {_make_topic_first_stem(topic, group), _make_group_first_stem(topic, group), *plain_stems}


def find_retry_topics(topics: Iterable[str], readers: Iterable[Reader]) -> dict[str, Reader]:
    """Return those of `topics` that hold the retries of one of `readers`, each with this reader."""
    stems_by_topic = {}
    for topic in topics:
        if match := RETRY_TOPIC.fullmatch(topic):
            stems_by_topic[topic] = match["stem"]
    if not stems_by_topic:
        return {}  # saves two hashes for each reader

    readers_by_stem = {}
    for reader in readers:
        # Nothing is folded into a topic that may be folded itself, because both would then be missing.
        if reader.topic not in stems_by_topic:
            for stem in list_retry_stems(reader.topic, reader.group):
                readers_by_stem[stem] = reader
    return {topic: readers_by_stem[stem] for topic, stem in stems_by_topic.items() if stem in readers_by_stem}


def recognise_retry_topics(topics: Collection[str], groups: Iterable[str]) -> set[str]:
    """Return those of `topics` whose names show that they hold the retries of one of `groups` in another of `topics`.

    Unlike `find_retry_topics`, it need not know what the groups read, but it misses rare names, such as shortened ones.
    """
    groups_by_part: dict[str, list[str]] = {}
    for group in groups:
        groups_by_part.setdefault(_simplify_group(group), []).append(group)
    topics_by_stem: dict[str, list[str]] = {}
    for topic in topics:
        if match := RETRY_TOPIC.fullmatch(topic):
            topics_by_stem.setdefault(match["stem"], []).append(topic)
    retry_topics: set[str] = set()
    for stem, stem_topics in topics_by_stem.items():
        named_groups = [group for part in stem.split(".") for group in groups_by_part.get(part, ())]
        if any(read_retry_source(stem, group) in topics for group in named_groups):
            retry_topics.update(stem_topics)
    return retry_topics


def read_retry_source(stem: str, group: str) -> str | None:
    """Return the topic whose records a group retries in `STEM.retry-N`, from that name alone. It may be deleted.

    Return None if the stem is not of this group, or if it has only the beginning of a long topic name.
    """
    for example in sorted(list_retry_stems("*", group)):
        before, _, after = example.partition("*")  # no topic name has a star, and a stem has none of its group
        topic = stem[len(before) : len(stem) - len(after)]
        if topic and stem in list_retry_stems(topic, group):
            return topic
    return None


def may_be_stem(stem: str, topic: str) -> bool:
    """Return whether `stem` (a name without `.retry-N`) can belong to a retry topic of `topic`, for any group."""
    return stem.startswith(topic[:STEM_TOPIC_LENGTH]) or f".{topic[:PART_LENGTH]}." in stem


def _make_topic_first_stem(topic: str, group: str) -> str:
    """Return `topic.group`. If that is too long or ambiguous, shorten both and add a hash, so that it stays unique."""
    if SIMPLE_GROUP.fullmatch(group) and len(topic) + len(group) <= SIMPLE_LENGTH_MAX:
        return f"{topic}.{group}"
    return f"{topic[:STEM_TOPIC_LENGTH]}.{_simplify_group(group)}.{_hash_names(topic, group)}"


def _simplify_group(group: str) -> str:
    """Return the beginning of a group's name, with only letters, digits and hyphens."""
    return re.sub(r"[^A-Za-z0-9]+", "-", group)[:60].strip("-") or "group"


def _make_group_first_stem(topic: str, group: str) -> str:
    """Return `group.topic.HASH`, with both names shortened, and only characters that a topic name can have."""
    return f"{_make_valid_group(group)[:PART_LENGTH]}.{topic[:PART_LENGTH]}.{_hash_names(topic, group)}"


def _make_valid_group(group: str) -> str:
    """Return a group's name with hyphens for the characters that a topic name cannot have."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", group)


def _hash_names(topic: str, group: str) -> str:
    return hashlib.sha256(f"{topic}/{group}".encode(errors="surrogatepass")).hexdigest()[:16]


KEPT_HEADER = "redbroker-kept"
"""Header of a dead letter of streams: why it is sent again only if a user names it."""
ROW_STAYS_IN_TOTAL = (
    "its row could not be subtracted from its old group, and stays in that total. Correct the function, and reset the"
    " application"
)
"""The value of `KEPT_HEADER` for a record that no resend can repair. It is a stored code: never change it."""
RESUME_HEADERS = "redbroker-resume-topic", "redbroker-resume-key", "redbroker-resume-value"
"""Headers with the part of a record that has failed in an internal topic. Only this part is sent again."""
RESUME_PARTITION_HEADER = "redbroker-resume-partition"
"""Header with the partition of the internal topic in which that part has failed."""
