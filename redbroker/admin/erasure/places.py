"""Finds the topics in which the records of a topic can have copies."""

from collections.abc import Collection, Container, Iterable
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.reports.topics import load_reading_applications
from redbroker.base.background import run_all
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.retry_topics import RETRY_TOPIC, USUAL_DEAD_LETTER_TOPIC, recognise_retry_topics
from redbroker.base.types import split_into_chunks
from redbroker.client.failure_headers import HEADER_PREFIX, SOURCE_HEADER
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.groups.dead_letter_topics import has_jobs, load_newest_record, parse_failure
from redbroker.engine.shares.dead_letters import ENABLE_CONFIG
from redbroker.engine.shares.dead_letters import PREFIX as KAFKA_PREFIX

if TYPE_CHECKING:
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.service_reports import ServiceReport

TOPICS_AT_ONCE = 50
ORIGIN_HEADERS = (HEADER_PREFIX + "origin", SOURCE_HEADER, KAFKA_PREFIX + "topic")
"""In a retry or a dead letter, one of them begins with the topic of its original."""


class Place(NamedTuple):
    """A topic to search, and which of its records go. `kind` is the field of `Erasure` that counts them."""

    topic: Topic
    kind: Literal["records", "retries", "dead_letters"]
    selections: list[Selection]
    has_dead_letters: bool


async def require_erasable(engine: Engine, extensions: AdminExtensions, topic: Topic) -> None:
    """Raise POLICY_VIOLATION for a topic whose owner keeps more of a record than an erasure can remove."""
    name = topic.name
    groups = [group.name for group in await engine.groups.list()]
    applications = await load_reading_applications(engine, extensions, name)
    if has_jobs(engine.topics, name):
        reason = (
            f"{name} has the jobs of a queue, which also keeps their results. Fix: cancel the waiting jobs with"
            " `redbroker queue cancel`, and delete the finished ones with `redbroker topic trim`."
        )
    elif name in recognise_retry_topics(engine.topics.all(), groups):
        reason = f"{name} has the retries of another topic. Fix: erase the key there, which includes its retries."
    elif any(name in application.internal_topics for application in applications):
        reason = (
            f"{name} belongs to the state of a stream application. Fix: erase the key in the topics that it reads, and"
            " then run `redbroker streams reset`."
        )
    else:
        return
    raise KafkaError(ErrorCode.POLICY_VIOLATION, reason)


def list_declared(services: Iterable[ServiceReport]) -> set[str]:
    """Return the dead-letter topics that services have reported."""
    return {flow.dead_letter_topic for service in services for flow in service.rates}


async def find_places(engine: Engine, source: Topic, keys: Collection[bytes], declared: Container[str]) -> list[Place]:
    """Return the topic, the retry topics and the dead-letter topics, in the order in which a record moves.

    It does not ask which groups exist, so it also finds the copies of stopped, renamed and deleted ones. The headers of
    a copy decide whether it is one of `source`. `declared` are the dead-letter topics that services have reported.
    """
    await engine.topics.reload()
    origins = tuple((header, source.name.encode()) for header in ORIGIN_HEADERS)
    copies = [Selection(key, origins) for key in keys]
    all_topics = sorted(engine.topics.all().values(), key=lambda topic: topic.name)
    topics = [topic for topic in all_topics if not has_jobs(engine.topics, topic.name)]
    with_dead_letters = await _select_with_dead_letters(engine, topics)

    places = [Place(source, "records", [Selection(key) for key in keys], source.name in with_dead_letters)]
    others = [topic for topic in topics if topic.name != source.name]
    retry_topics = [topic for topic in others if RETRY_TOPIC.fullmatch(topic.name)]
    places += [Place(topic, "retries", copies, topic.name in with_dead_letters) for topic in retry_topics]
    for topic in others:
        is_declared = topic.name in declared or topic.configs.get(ENABLE_CONFIG) == "true"  # for share groups
        is_suggested = USUAL_DEAD_LETTER_TOPIC.search(topic.name) or topic.name in with_dead_letters
        if (is_declared or is_suggested) and not RETRY_TOPIC.fullmatch(topic.name):
            places.append(Place(topic, "dead_letters", copies, has_dead_letters=True))
    return places


async def _select_with_dead_letters(engine: Engine, topics: Iterable[Topic]) -> set[str]:
    """Return the names of the topics of which a partition ends with a dead letter."""
    names = set()
    for chunk in split_into_chunks(list(topics), TOPICS_AT_ONCE):
        results = await run_all(*(_has_dead_letters(engine, topic) for topic in chunk))
        names |= {topic.name for topic, has_some in zip(chunk, results, strict=True) if has_some}
    return names


async def _has_dead_letters(engine: Engine, topic: Topic) -> bool:
    all_bounds = await engine.log.bounds([(topic, index) for index in range(topic.partitions)])
    for index, result in enumerate(all_bounds):
        if isinstance(result, KafkaError) and not result.retriable:  # a damaged topic must not stop each erasure
            continue
        bounds = value_or_raise(result)
        offsets = range(bounds.log_start_offset, bounds.log_end_offset)
        if not offsets:
            continue
        record = await load_newest_record(engine.storage, engine.log, engine.log.partitions.get(topic, index), offsets)
        if record is not None and parse_failure(topic, record):
            return True
    return False
