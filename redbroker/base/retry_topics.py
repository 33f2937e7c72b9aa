"""The names of the topics in which records wait for their next attempt: `orders.billing.retry-1`.

The stem of such a name is the part before `.retry-N`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container

SIMPLE_GROUP = re.compile(r"[A-Za-z0-9-]+")
"""Group names that can be part of a topic name. Without `.` and `_`, because in Kafka `a.b` and `a_b` collide."""
STEM_TOPIC_LENGTH = 150
"""A retry topic's name begins with up to this many characters of its topic's name."""
PART_LENGTH = 100
"""A name that begins with the group has up to this many characters of the group, and as many of the topic."""
SIMPLE_LENGTH_MAX = 238
"""Length of topic and group together up to which `topic.group.retry-20` is a valid name."""


def choose_retry_topic(topic: str, group: str, attempt: int, existing: Container[str] = ()) -> str:
    """Return the name of the retry topic for records whose attempt of this number has failed.

    No other topic and group share it. It begins with the topic, unless the name that begins with the group is among
    the `existing` topics.
    """
    group_first_name = format_group_retry_topic(topic, group, attempt)
    return (
        group_first_name if group_first_name in existing else f"{_make_topic_first_stem(topic, group)}.retry-{attempt}"
    )


def format_group_retry_topic(topic: str, group: str, attempt: int) -> str:
    """Return the name of a retry topic that begins with the group: `group.topic.HASH.retry-N`.

    This is for a team that reads the topic of another one, and whose own topics must have its prefix. Once this topic
    exists, all members use it.
    """
    return f"{_make_group_first_stem(topic, group)}.retry-{attempt}"


def build_retry_pattern(topic: str, group: str) -> str:
    """Return an RE2 pattern for all retry topics of a topic and group, also those of other settings."""
    alternatives = "|".join(re.escape(stem) for stem in sorted(list_retry_stems(topic, group)))
    return f"({alternatives})\\.retry-[0-9]+"


def list_retry_stems(topic: str, group: str) -> set[str]:
    """Return the names of a topic's and group's retry topics, without `.retry-N`.

    Earlier versions used `topic.group` for every group whose name is valid in a topic name. Then several groups could
    share a retry topic. Therefore readers compare `History.group`.
    """
    earlier_stems = [f"{topic}.{group}"] if re.fullmatch(r"[A-Za-z0-9._-]+", group) else []
    return {_make_topic_first_stem(topic, group), _make_group_first_stem(topic, group), *earlier_stems}


def may_be_stem(stem: str, topic: str) -> bool:
    """Return whether `stem` (a name without `.retry-N`) can belong to a retry topic of `topic`, for any group."""
    return stem.startswith(topic[:STEM_TOPIC_LENGTH]) or f".{topic[:PART_LENGTH]}." in stem


def _make_topic_first_stem(topic: str, group: str) -> str:
    """Return `topic.group`. If that is too long or ambiguous, shorten both and add a hash, so that it stays unique."""
    if SIMPLE_GROUP.fullmatch(group) and len(topic) + len(group) <= SIMPLE_LENGTH_MAX:
        return f"{topic}.{group}"
    readable_group = re.sub(r"[^A-Za-z0-9]+", "-", group)[:60].strip("-") or "group"
    return f"{topic[:STEM_TOPIC_LENGTH]}.{readable_group}.{_hash_names(topic, group)}"


def _make_group_first_stem(topic: str, group: str) -> str:
    """Return `group.topic.HASH`, with both names shortened, and only characters that a topic name can have."""
    valid_group = re.sub(r"[^A-Za-z0-9._-]+", "-", group)
    return f"{valid_group[:PART_LENGTH]}.{topic[:PART_LENGTH]}.{_hash_names(topic, group)}"


def _hash_names(topic: str, group: str) -> str:
    return hashlib.sha256(f"{topic}/{group}".encode(errors="surrogatepass")).hexdigest()[:16]


KEPT_HEADER = "redbroker-kept"
"""Header of a dead letter of streams: why it is sent again only if a user names it."""
RESUME_HEADERS = "redbroker-resume-topic", "redbroker-resume-key", "redbroker-resume-value"
"""Headers with the part of a record that has failed in an internal topic. Only this part is sent again."""
