"""The arguments of `app.queue(…)`, checked when the queue is declared."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from redbroker.app.retries import Retry, check_job_retry
from redbroker.app.topics.declared import DeclaredTopic
from redbroker.engine.metadata.configs import default_dlq_name
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.engine.shares.shares import ShareLimits
from redbroker.features.jobs.rules.option_levels import ResolvedOptions
from redbroker.features.jobs.rules.records import PRIORITIES, Priority
from redbroker.features.jobs.storage.limits import NO_LIMIT, Limit

Answers = tuple[type[Exception], ...]
LOCK_MS_MIN = 1_000
KAFKA_LOCK_MS_MAX = 3_600_000
IN_FLIGHT_MAX = 100_000
"""Jobs per partition that are locked or wait for a retry. More would slow down the scripts in Redis."""


@dataclass(frozen=True)
class QueueOptions:
    """A queue as its workers use it; `RedBroker.queue` describes the fields.

    topic   the topic with the name of the queue
    levels  the topics of all priorities, the highest first; only `topic` without priorities
    dlq     the name of the dead-letter topic, or None
    limit   its `rate` and `max_running`
    defaults  the options that its functions and jobs inherit
    """

    topic: DeclaredTopic
    levels: tuple[DeclaredTopic, ...]
    lock_ms: int
    keep_ms: int
    retry: Retry
    dlq: str | None
    value_type: Any
    limit: Limit = NO_LIMIT
    on_failure: Callable[..., object] | None = None
    has_explicit_lock: bool = False
    answers: Answers = ()
    defaults: ResolvedOptions = field(default_factory=ResolvedOptions)

    def __post_init__(self) -> None:
        check_job_retry(self.retry)
        if self.dlq is not None:
            check_topic_argument("dlq", self.dlq)
        if self.dlq in self.topics:
            raise ValueError(
                f"dlq = {self.dlq!r} is wrong: it is the queue itself, so dead letters would be handled in a loop."
            )

    @property
    def name(self) -> str:
        """The name of the queue, of its topic and of its share group."""
        return self.topic.name

    @property
    def failure_message(self) -> str:
        """The log line if the runner of this queue fails."""
        return f"Queue {self.name!r}: the worker failed and handles no more jobs"

    @property
    def topics(self) -> list[str]:
        """The names of the topics that its workers read."""
        return [topic.name for topic in self.levels]

    @property
    def retry_topics(self) -> tuple[str, ...]:
        """Always empty: a queue has no retry topics, unlike a subscription. A failed job waits in its own topic."""
        return ()

    def has_work_in(self, name: str) -> bool:
        """Return whether the topic with this name has jobs of this queue."""
        return name in self.topics

    def build_share_limits(self, attempts_max: int, alone_from: int, firm_from: int = 0) -> ShareLimits:
        """Return the limits with which a worker locks jobs in the share group.

        `attempts_max` is how many attempts Redis allows a job. `alone_from` is the lowest attempt number that can be a
        job's last. From then on, a job whose lock has expired is handed out alone, in case it kills its process.
        """
        return ShareLimits(
            lock_ms=self.lock_ms,
            attempts_max=attempts_max,
            in_flight_max=IN_FLIGHT_MAX,
            dead_letters=True,
            one_by_one=True,
            alone_from=alone_from,
            firm_from=firm_from,
        )

    @property
    def group_configs(self) -> dict[str, str]:
        """The configs of the share group, for workers that use Kafka's clients.

        The delivery limit is high, so that those workers do not give up on a job before this SDK would.

        Only a dead-letter topic with the default name is stored in Kafka's config, because Kafka's rules for such
        topics would apply to any other name. `Queue.begin` stores another name in RedBroker's own config `DLQ`.
        """
        configs = {
            "share.auto.offset.reset": "earliest",
            "share.record.lock.duration.ms": str(min(self.lock_ms, KAFKA_LOCK_MS_MAX)),
            "share.delivery.count.limit": "25",
            "share.partition.max.record.locks": "10000",
            "errors.deadletterqueue.copy.record.enable": "true",
        }
        if self.dlq == default_dlq_name(self.name):
            configs["errors.deadletterqueue.topic.name"] = self.dlq
        return configs

    def get_priority_topic(self, priority: Priority) -> str:
        """Return the name of the topic for jobs with this priority. Raises ValueError if the queue does not have it."""
        if priority not in PRIORITIES:
            raise ValueError(f"priority = {priority!r} is wrong: high, normal or low.")
        if len(self.levels) > 1:
            return self.levels[PRIORITIES.index(priority)].name
        if priority != "normal":
            raise ValueError(f'The queue has no priorities. Fix: app.queue("{self.name}", priorities=True).')
        return self.name


def check_answers(answers: Iterable[type[Exception]], inherited: Answers = ()) -> Answers:
    """Return the option `answers=` together with the `inherited` ones. Raises TypeError or ValueError if it's wrong."""
    classes = tuple(answers) if isinstance(answers, Iterable) else (None,)
    if not all(isinstance(answer, type) and issubclass(answer, Exception) for answer in classes):
        raise TypeError(
            f"answers = {answers!r:.100} is wrong. Fix: pass a tuple of exception classes, such as"
            " answers=(UnknownProduct,)."
        )
    classes_by_name: dict[str, type[Exception]] = {}
    for answer in (*inherited, *classes):
        assert answer is not None
        if classes_by_name.setdefault(answer.__name__, answer) is not answer:
            raise ValueError(
                f"Two answers are called {answer.__name__}, and callers know them by their names. Fix: rename one."
            )
    return tuple(classes_by_name.values())
