"""The options of a service, drawn at random from its name. So all its processes draw the same ones.

A service has a handler and a queue. `drawn_service.py` runs it, and `promise_checker.py` checks what it has done.

    NAME ──► handler ──► NAME.results (to=)          NAME.jobs ──► job ──► NAME.jobs.dlq
                ├──────► NAME.sends, or NAME.jobs
                └──────► NAME.dlq
"""

from dataclasses import dataclass
from random import Random
from typing import Literal

Surroundings = Literal["redbroker", "virtual", "kafka"]
"""Where a service runs. Virtual time has no threads, and Apache Kafka has fewer options for jobs."""
KAFKA_LOCK_S = 15
"""The shortest lock that Apache Kafka accepts."""
HANDLER_DELAY_S = 0.3
"""The delay of a job that a handler sends."""


@dataclass(frozen=True)
class HandlerOptions:
    """The arguments of `subscribe`, and what the handler does."""

    partitions: int = 1
    is_async: bool = True
    batch: int | None = None
    batch_wait_s: float | None = None
    parallel_by_key: int = 1
    concurrency: int | None = None
    timeout_s: float | None = None
    attempts: int = 1
    backoff_s: float = 0.1
    has_dlq: bool = True
    has_results: bool = False
    sends: Literal["nothing", "record", "job", "delayed job"] = "nothing"
    drain_s: float = 5
    exactly_once: bool = False
    keeps_order: bool = False
    session_timeout_ms: int | None = None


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


def draw_service(name: str) -> ServiceOptions:
    """Return the options of the service with this name."""
    surroundings = name.partition("-")[0]
    handler = draw_handler(Random(f"handler {name}"), surroundings)
    jobs = draw_jobs(Random(f"jobs {name}"), surroundings)
    return ServiceOptions(name, handler, jobs)


def draw_handler(dice: Random, surroundings: str) -> HandlerOptions:
    """Draw options that `subscribe` accepts together."""
    batch = dice.choice([None, None, 3, 10])
    sends = ["nothing", "record", "job"]
    if surroundings != "kafka":
        sends.append("delayed job")
    return HandlerOptions(
        partitions=dice.choice([1, 2, 3]),
        is_async=dice.random() < 0.7 or surroundings == "virtual",
        batch=batch,
        batch_wait_s=dice.choice([None, 0.2]) if batch else None,
        parallel_by_key=1 if batch else dice.choice([1, 4]),
        concurrency=dice.choice([None, None, 1, 3]),
        timeout_s=dice.choice([None, 2]),
        attempts=dice.choice([1, 2, 3, 4]),
        backoff_s=dice.choice([0.05, 0.5]),
        has_dlq=dice.random() < 0.8,
        has_results=dice.random() < 0.7,
        sends=dice.choice(sends),
        drain_s=dice.choice([0.05, 5]),
        exactly_once=dice.random() < 0.5,
        keeps_order=not batch and dice.random() < 0.4,
        # With the default, the partitions of a killed process rest during most faults. Kafka's brokers set it.
        session_timeout_ms=None if surroundings == "kafka" else dice.choice([6_000, 6_000, 6_000, None]),
    )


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
