"""Skips records that streams cannot process, makes dead letters of them, or stops the app: as each source says.

Dead letters look like those of subscriptions, with the application id as their group. So `redbroker dlq` shows them and
sends them again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.app.retries import headers_after, history_of
from redbroker.base.earlier_names import logger_name
from redbroker.base.error_text import cause_of, line_of
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import record_name
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.streams.failures import DeadLetter, Failures
from redbroker.streams.values.any_value import ANY, decode_value

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.client.clock import Clock
    from redbroker.streams.topology import Node, OnFailure, Source, Topology


log = logging.getLogger(logger_name(__name__))

ONE_TO_ONE = (
    "source",
    "sink",
    "filter",
    "map",
    "map_async",
    "peek",
    "select_key",
    "merge",
    "branch",
    "table",
    "table_lookup",
    "global_join",
)
"""Operations that have at most one result for each record, and count nothing."""


def check_failures(topic: str, on_failure: OnFailure | None, dlq: str | None) -> OnFailure:
    """What happens to failed records of a topic, as its stream declares it. Raises ValueError if that is wrong."""
    if on_failure not in (None, "raise", "skip", "dead-letter"):
        raise ValueError(f"on_failure = {on_failure!r} is wrong: raise, skip or dead-letter.")
    if on_failure == "dead-letter" and dlq is None:
        raise ValueError("on_failure = 'dead-letter' needs dlq: the name of the dead-letter topic.")
    if dlq is not None:
        check_topic_argument("dlq", dlq)
    if dlq == topic:
        raise ValueError(f"dlq = {dlq!r} is wrong: it is the topic itself, so dead letters would fail again.")
    return on_failure or ("raise" if dlq is None else "dead-letter")


def advice(source: Source, record: ConsumerRecord, error: Exception) -> str:
    """How to read lines such as `42` as text, if a function failed because it expects text."""
    if source.value is not ANY or not isinstance(error, AttributeError) or not hasattr(str, error.name or ""):
        return ""
    value = decode_value(ANY, record.value, record.headers)
    if isinstance(value, str) or value != error.obj:
        return ""
    return f". The value is read as JSON. If all values are text: value=str for the stream of {source.topic}"


class StreamFailures(Failures):
    """Decides as the app has declared."""

    def __init__(self, topology: Topology, application_id: str, clock: Clock, after_max_ms: int) -> None:
        self._topology = topology
        self._application_id = application_id
        self._clock = clock
        self.after_max_ms = after_max_ms
        self.continues = any(each.on_failure != "raise" for each in topology.sources.values())

    def before(self, node: Node) -> dict[Node, Source | None]:
        """A node and all before it, also beyond internal topics. Those that read a topic of the app have its source."""
        found: dict[Node, Source | None] = {}
        for each in (waiting := [node]):  # grows
            if each not in found:
                source = None if each.parents else self._topology.sources[str(each.topic)]
                found[each] = None if source is None or source.internal else source
                waiting += [self._topology.internal[source.topic][0]] if source and source.internal else each.parents
        return found

    def repeats(self, source: Source) -> bool:
        """Whether a record can have had other effects before it reached an internal topic. A row can be set again."""
        before = self.before(source.node)
        del before[source.node]
        if all(each.is_table and not each.is_read_twice for each in before.values() if each is not None):
            return False
        parents = [parent for each in self._topology.nodes for parent in each.parents if parent.operation != "branch"]
        return any(each.operation not in ONE_TO_ONE or parents.count(each) > 1 for each in before)

    def handle(
        self, origins: Sequence[Source], record: ConsumerRecord, error: Exception, name: str = ""
    ) -> DeadLetter | None:
        """Decide about what has failed. If it can come from several sources, the strictest one decides."""
        name = name or record_name(record.topic, record.partition, record.offset)
        own = [each for each in origins if each.topic == record.topic]
        why = f"{cause_of(error)}{line_of(error)}{advice(own[0], record, error) if own else ''}"
        if any(each.on_failure == "raise" for each in origins):
            raise KafkaError(
                ErrorCode.INVALID_RECORD,
                f"{name} cannot be processed: {why}. The streams stop before it. Fix: correct the function or the"
                f" record, or set dlq=… or on_failure='skip' for the stream of {origins[0].topic}.",
            ) from error
        why = ". ".join([why, *getattr(error, "__notes__", ())])
        dlq = next((each.dlq for each in own or origins if each.on_failure == "dead-letter"), None)
        if dlq is None:
            log.error("%s cannot be processed and is skipped: %s", name, why, exc_info=error)
            return None
        log.error("%s is now a dead letter (redbroker dlq list %s): %s", name, dlq, why, exc_info=error)
        before = history_of(record if own else record._replace(headers=()))
        headers = headers_after(record, error, self._application_id, before=before._replace(attempts=0))
        return DeadLetter(dlq, headers, self._clock.now_ms())
