"""The options of a service, drawn at random from its name. So all its processes draw the same ones.

A service has a handler and a queue. `drawn_service.py` runs it, and `promise_checker.py` checks what it has done.

    NAME ──► handler ──► NAME.results (to=)          NAME.jobs ──► job ──► NAME.jobs.dlq
                ├──────► NAME.sends, or NAME.jobs
                └──────► NAME.dlq
"""

import math
from dataclasses import dataclass, replace
from random import Random
from typing import Literal
from zlib import crc32

from tests.system.faults.place import KEYS

Surroundings = Literal["redbroker", "virtual", "kafka"]
"""Where a service runs. Virtual time has no threads, and Apache Kafka has fewer options for jobs."""
KAFKA_LOCK_S = 15
"""The shortest lock that Apache Kafka accepts."""
HANDLER_DELAY_S = 0.3
"""The delay of a job that a handler sends."""
POLICY_CHANCE = 0.3
"""That a handler says what becomes of a record that fails."""
MIXED_CHANCE = 0.2
"""That one which does not has several other options. The rest have at most one of `SINGLE_OPTIONS`."""
SINGLE_OPTIONS = (
    {},
    {"batch": 10},
    {"exactly_once": True},
    {"exactly_once": True},
    {"parallel_by_key": 4},
    {"has_results": True},
)


@dataclass(frozen=True)
class HandlerOptions:
    """The arguments of `subscribe`, and what the handler does. None and False are not passed, except `keep_order`.

    Without `backoff_s`, the handler has no `Retry`. What a call sends has the name of that call, except for
    `same record`: that is equal in each attempt.
    """

    partitions: int = 1
    is_async: bool = True
    batch: int | None = None
    batch_wait_s: float | None = None
    parallel_by_key: int | None = None
    concurrency: int | None = None
    timeout_s: float | None = None
    attempts: int | None = None
    backoff_s: float | None = None
    keep_order: bool | None = None
    has_dlq: bool = False
    has_results: bool = False
    sends: Literal["nothing", "record", "same record", "job", "delayed job"] = "nothing"
    drain_s: float | None = None
    exactly_once: bool = False
    session_timeout_ms: int | None = None

    @property
    def attempts_max(self) -> float:
        """After how many failures a record becomes a dead letter, according to the manual."""
        if self.attempts is not None:
            return self.attempts
        if not self.has_dlq:
            return math.inf
        return 1 if self.backoff_s is None else 5

    @property
    def has_retry_topics(self) -> bool:
        return self.keep_order is False


@dataclass(frozen=True)
class JobOptions:
    """The arguments of the queue and its worker. `send_options` are those that some of its jobs are sent with."""

    partitions: int = 1
    is_async: bool = True
    is_function: bool = False
    concurrency: int = 4
    lock_s: float = 3
    timeout_s: float | None = None
    attempts: int = 1
    backoff_s: float = 0.1
    has_dlq: bool = True
    drain_s: float = 5
    send_options: tuple[str, ...] = ()


@dataclass(frozen=True)
class ServiceOptions:
    """A service. Its name is also that of its topic and of its group."""

    name: str
    handler: HandlerOptions
    jobs: JobOptions

    @property
    def queue(self) -> str:
        return f"{self.name}.jobs"

    @property
    def topics(self) -> dict[str, str]:
        """The topics that the service can have, without those for retries, and the role of each."""
        return {
            self.name: "records",
            f"{self.name}.results": "results",
            f"{self.name}.sends": "sends",
            f"{self.name}.dlq": "letters",
            self.queue: "jobs",
            f"{self.queue}.high": "jobs",
            f"{self.queue}.low": "jobs",
            f"{self.queue}.dlq": "job-letters",
        }


def name_service(seed: int, surroundings: Surroundings = "redbroker") -> str:
    """Return the name from which `draw_service` draws the options. Clients get it as their topic."""
    return f"{surroundings}-{seed}"


def choose_key(value: str) -> str:
    """Return the key of the record with this value."""
    return f"key-{crc32(value.encode()) % KEYS}"


def draw_service(name: str) -> ServiceOptions:
    """Return the options of the service with this name."""
    surroundings = name.partition("-")[0]
    handler = draw_handler(Random(f"handler {name}"), surroundings)
    jobs = draw_jobs(Random(f"jobs {name}"), surroundings)
    return ServiceOptions(name, handler, jobs)


def draw_handler(dice: Random, surroundings: str) -> HandlerOptions:
    """Draw options that `subscribe` accepts together. Most handlers have none for failures, and at most one other."""
    sends = ["record", "same record", "same record", "job"]
    if surroundings != "kafka":
        sends.append("delayed job")
    handler = HandlerOptions(
        partitions=dice.choice([1, 2, 3]),
        is_async=dice.random() < 0.7 or surroundings == "virtual",
        sends=dice.choice(sends),
        # With the default, the partitions of a killed process rest during most faults. Kafka's brokers set it.
        session_timeout_ms=None if surroundings == "kafka" else dice.choice([6_000, 6_000, 6_000, None]),
    )
    if dice.random() < POLICY_CHANCE:
        return draw_policy(dice, draw_mixed_options(dice, handler))
    if dice.random() < MIXED_CHANCE:
        return draw_mixed_options(dice, handler)
    return replace(handler, **dice.choice(SINGLE_OPTIONS))


def draw_mixed_options(dice: Random, handler: HandlerOptions) -> HandlerOptions:
    """Add a combination of the options that are not about failures."""
    batch = dice.choice([None, None, 3, 10])
    return replace(
        handler,
        batch=batch,
        batch_wait_s=dice.choice([None, 0.2]) if batch else None,
        parallel_by_key=None if batch else dice.choice([None, 4]),
        concurrency=dice.choice([None, None, 1, 3]),
        timeout_s=dice.choice([None, 2]),
        has_results=dice.random() < 0.7,
        sends="nothing" if dice.random() < 0.2 else handler.sends,
        drain_s=dice.choice([0.05, 5]),
        exactly_once=dice.random() < 0.5,
    )


def draw_policy(dice: Random, handler: HandlerOptions) -> HandlerOptions:
    """Add `dlq`, a `Retry`, or both."""
    if dice.random() < 0.15:
        return replace(handler, has_dlq=True)
    handler = replace(
        handler,
        attempts=dice.choice([None, 1, 2, 3, 4]),
        backoff_s=dice.choice([0.05, 0.5]),
        has_dlq=dice.random() < 0.5,
    )
    if handler.attempts_max == math.inf:
        return handler
    return replace(handler, keep_order=dice.choice([None, None, True, False, False]))


def draw_jobs(dice: Random, surroundings: str) -> JobOptions:
    """Draw options that a queue accepts together."""
    send_options = ["priority"] if surroundings == "kafka" else ["priority", "delay", "unique", "result"]
    return JobOptions(
        partitions=dice.choice([1, 1, 2]),
        is_async=dice.random() < 0.7 or surroundings == "virtual",
        is_function=dice.random() < 0.5,
        concurrency=dice.choice([2, 4, 16]),
        lock_s=KAFKA_LOCK_S if surroundings == "kafka" else dice.choice([3, 10]),
        timeout_s=dice.choice([None, 2]),
        attempts=dice.choice([1, 2, 4]),
        backoff_s=dice.choice([0.05, 0.5]),
        has_dlq=dice.random() < 0.8,
        drain_s=dice.choice([0.05, 5]),
        send_options=tuple(option for option in send_options if dice.random() < 0.5),
    )
