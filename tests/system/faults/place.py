"""What every client of a run has: its topic and servers, its numbered values, and its history."""

import asyncio
import logging
import re
import threading
from collections import defaultdict
from dataclasses import dataclass, field

from tests.system.faults.history import History

QUIET = logging.getLogger("quiet")
QUIET.addHandler(logging.NullHandler())
QUIET.propagate = False

ON_PURPOSE = re.compile("on purpose|OnPurpose|UnfinishedJob")
"""Warnings of failures that clients cause."""

REMOTE = "remote-"
"""Before a kind of client: the same client, but the SDK goes through the workers."""

PAYMENTS = "payments"
RECEIPTS = "receipts"
"""The topics with transactions. Chains read the first one and write to the second."""
ORDERS = "orders"
COPIES = "copies"
"""What streams read, and one of the topics that they write."""
EVENTS = "events"
"""What streams read whose results depend on the order of time."""
JOBS = "jobs"
LETTERS = "dlq.jobs"
"""The queue, which is a topic and its share group, and the topic of its dead letters."""
REMINDERS = "reminders"
"""The topic of delayed events."""
TICKS = "ticks"
"""A queue with a job for each second."""
TASKS = "tasks"
BURIED = "tasks.dlq"
"""What handlers of the SDK read, and the topic of their dead letters."""
KEYS = 10
HANDLER_ATTEMPTS = 3
"""The keys in each of its partitions, and how often a handler gets a record."""
LOCK_S = 3
ATTEMPTS = 5
"""How long a member may handle a job, and how often a job is delivered."""
IN_FLIGHT_MAX = 200
DELIVERY_S = 60.0
END_S = 30.0
RETRY_S = 0.1
SPREAD = 3
"""How many partitions a transaction has."""
ABORTED_EVERY = 3
"""Every third transaction is aborted on purpose."""
RECORDS_MAX = 100
"""The most records that a chain reads for one transaction."""
TRANSACTION_TIMEOUT_S = 5
"""The `transaction.timeout.ms` of all transactional producers."""
FRESH_MS = 3_000
"""Maximum age of metadata. aiokafka never uses its bootstrap servers again: if all workers in its metadata are down, it
finds no worker until the next update, by default for up to five minutes."""


@dataclass
class Place:
    """The topic, servers and history of a client."""

    name: str
    history: History
    bootstrap: str
    storage: str
    topic: str
    partitions: int
    rate: float
    stop: threading.Event = field(default_factory=threading.Event)
    replaced: bool = False
    """Another process continues the work of this one, so it need not finish everything that is left."""
    numbers: dict[int, int] = field(default_factory=lambda: defaultdict(int))

    @property
    def direct(self) -> bool:
        """Whether the SDK uses Redis without a worker."""
        return not self.name.startswith(REMOTE)

    @property
    def url(self) -> str:
        """Where the SDK connects to."""
        return self.storage if self.direct else f"kafka://{self.bootstrap}"

    async def stopped(self) -> None:
        """Wait for `stop` without a thread, so that it also works on virtual time."""
        while not self.stop.is_set():  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)

    def log(self, partition: int) -> str:
        """The partition's name in the history."""
        return f"{self.topic}:{partition}"

    def next_values(self, partition: int, count: int = 1) -> list[str]:
        """New values; the history gets an `invoke` line for them."""
        first = self.numbers[partition]
        self.numbers[partition] += count
        values = [f"{self.name}:{self.log(partition)}:{number}" for number in range(first, first + count)]
        self.history.add("send", "invoke", log=self.log(partition), values=values)
        return values

    def writes(self, acks: int, idempotent: bool, transactional: bool = False) -> None:
        """Write to the history how this client writes."""
        self.history.add("open", "ok", role="writer", acks=acks, idempotent=idempotent, transactional=transactional)

    def reads(self, group: str | None = None) -> None:
        """Write to the history how this client reads: assigned partitions, or as a member of a group that commits."""
        if group is None:
            self.history.add("open", "ok", role="reader", mode="assign")
        else:
            self.history.add("open", "ok", role="reader", mode="subscribe", group=group)
