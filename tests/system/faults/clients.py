"""The clients of a run, each a process of its own: `python -m tests.system.faults.clients KIND NAME HISTORY …`.

Writers send numbered values to every partition in turn at a steady rate; readers read everything from the start. All
stop cleanly when their standard input is closed, which also happens if the parent process dies. A send that ends with
an error is `info`: because of the client's retries, it may have been stored.

In a rolling update, some processes run with the last release. Each one imports only the module of its kind.
"""

import asyncio
import importlib
import inspect
import logging
import sys
import threading
from pathlib import Path

from tests.system.faults.history import History
from tests.system.faults.place import ON_PURPOSE, REMOTE, Place

KINDS = {
    "confluent-writes": "kafka_clients.confluent_writes",
    "confluent-reads": "kafka_clients.confluent_reads",
    "confluent-joins": "kafka_clients.confluent_joins",
    "committed-offsets": "raw_clients.committed_offsets",
    "acks-one-writes": "kafka_clients.acks_one_writes",
    "aiokafka-writes": "kafka_clients.aiokafka_writes",
    "aiokafka-joins": "kafka_clients.aiokafka_reads",
    "engine-writes": "engine_clients.engine_writes",
    "engine-reads": "engine_clients.engine_reads",
    "confluent-rereads": "tier_clients.confluent_rereads",
    "engine-rereads": "tier_clients.engine_rereads",
    "sdk-writes": "sdk_clients.sdk_writes",
    "sdk-reads": "sdk_clients.sdk_reads",
    "sdk-joins": "sdk_clients.sdk_joins",
    "tasks-writes": "sdk_handlers.tasks_writes",
    "sdk-handlers": "sdk_handlers.sdk_handlers",
    "service-writes": "drawn_service.service_writes",
    "service-runs": "drawn_service.service_runs",
    "confluent-transactions": "transactional_clients.confluent_transactions",
    "confluent-chains": "transactional_clients.confluent_chains",
    "committed-reads": "kafka_clients.confluent_reads",
    "raw-transactions": "raw_clients.raw_transactions",
    "sdk-chains": "sdk_transactions.sdk_chains",
    "sdk-transactions": "sdk_transactions.sdk_transactions",
    "stable-offsets": "raw_clients.stable_offsets",
    "orders-writes": "sdk_clients.sdk_writes",
    "events-writes": "stream_clients.events_writes",
    "streams": "stream_clients.streams",
    "jobs-writes": "sdk_clients.sdk_writes",
    "delayed-writes": "queue_clients.delayed_writes",
    "confluent-members": "queue_clients.confluent_members",
    "engine-members": "queue_clients.engine_members",
    "sdk-members": "queue_clients.sdk_members",
    "reminders-writes": "reminder_clients.reminders_writes",
    "reminders-transactions": "reminder_clients.reminders_transactions",
    "reminders-reads": "reminder_clients.reminders_reads",
    "electable-sender": "elected.clients.send_records",
    "electable-service": "elected.clients.run_jobs",
}
"""The function of each kind."""


class Logged(logging.Handler):
    """Writes warnings and errors to the history."""

    def __init__(self, place: Place) -> None:
        super().__init__(logging.WARNING)
        self.place = place

    def emit(self, record: logging.LogRecord) -> None:
        text = f"{record.name}: {self.format(record)}"
        self.place.history.add("log", "info", level=record.levelname.lower(), text=text)


def main(
    kind: str, name: str, history: str, bootstrap: str, storage: str, topic: str, partitions: str, rate: str
) -> None:
    """Run one client until standard input ends. If it has any text, others continue the work of this client."""
    logging.basicConfig(format=f"%(asctime)s {name}: %(message)s", datefmt="%H:%M:%S")
    logging.getLogger().handlers[0].addFilter(lambda record: not ON_PURPOSE.search(record.getMessage()))
    logging.getLogger("aiokafka").addHandler(logging.NullHandler())
    logging.getLogger("aiokafka").propagate = False
    place = Place(name, History(Path(history), name), bootstrap, storage, topic, int(partitions), float(rate))
    logging.getLogger().addHandler(Logged(place))

    def wait_for_end() -> None:
        place.replaced = bool(sys.stdin.read())
        place.stop.set()

    threading.Thread(target=wait_for_end, daemon=True).start()
    module, _, function = KINDS[kind.removeprefix(REMOTE)].rpartition(".")
    run = getattr(importlib.import_module(f"tests.system.faults.{module}"), function)
    if inspect.iscoroutinefunction(run):
        asyncio.run(run(place))
    else:
        run(place)
    place.history.add("close", "ok")


if __name__ == "__main__":
    main(*sys.argv[1:])
