"""Collects what an app writes and reads for the map of services, from the counters that its parts have anyway."""

import signal
import time
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.app.calls.labels import build_own_label
from redbroker.base.errors import KafkaError
from redbroker.engine.reports.service_reporter import Counters
from redbroker.engine.reports.service_reports import REFUSED, Flow, OutboxState, Run

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.sending.sender import Sender
    from redbroker.client.producer.producer import Producer

OUTAGE_S = 4.0
"""An outbox has an outage if it cannot use its database for so long. It replaces a dropped connection sooner."""
STOP_EXIT_CODES = (None, 0, 128 + signal.SIGINT, 128 + signal.SIGTERM)


class ServiceCounters:
    """The counters of one run of an app."""

    def __init__(self, service: str, sender: Sender, producer: Producer) -> None:
        self._service = service
        self._sender = sender
        self._producer = producer
        self._earlier_waiting_jobs = Counter(sender.waiting_job_counts)
        self._unreachable_since_s: float | None = None
        self._run_began_s: float | None = None
        self._declared_reads: dict[Flow, int] = {}
        self._error_type = ""

    def begin_run(self, declared_reads: Iterable[Flow]) -> None:
        """Report a `Run` from now on, and these flows even before their runners exist."""
        self._run_began_s = time.monotonic()
        self._declared_reads = dict.fromkeys(declared_reads, 0)

    def note_end(self, error: BaseException | None) -> None:
        """Note the exception that ends the run, unless it only asks for a stop, as a cancellation or Ctrl-C does."""
        is_failing_exit = isinstance(error, SystemExit) and error.code not in STOP_EXIT_CODES
        if isinstance(error, KafkaError) and error.kind == "other_database":
            self._error_type = REFUSED
        elif isinstance(error, Exception) or is_failing_exit:
            self._error_type = type(error).__name__

    def read(self, runners: list[Runner]) -> Counters:
        """Return what the process reports to the map of services: its records by topic, failures, outbox and run."""
        records = Counter(self._declared_reads | self._producer._count_writes())
        # Delayed and unique jobs do not pass the producer. The sender's counts include earlier runs of the app.
        for topic, count in (self._sender.waiting_job_counts - self._earlier_waiting_jobs).items():
            records[Flow(topic)] += count
        outbox = None
        failures = []
        for runner in runners:
            if runner.kind == "outbox":
                outbox = self._read_outbox(runner)
                continue
            for flow, count in runner.count_records():
                records[flow] += count
            if runner.failed_work is not None:
                runner.failed_work.drop_old()
                failures += runner.failed_work.list_shares()
        process = build_own_label(self._service, handler="").process
        return Counters(self._service, "sdk", process, records, outbox, self._read_run(), tuple(failures))

    def _read_run(self) -> Run | None:
        if self._run_began_s is None:
            return None
        age_s = round(time.monotonic() - self._run_began_s, 3)
        return Run(age_s, has_failed=bool(self._error_type), error=self._error_type)

    def _read_outbox(self, relay: Runner) -> OutboxState:
        """Return the backlog of the outbox, and for how long its database has been away, once that is `OUTAGE_S`."""
        health = relay.health()
        outbox = OutboxState(health["waiting"], health["failed"], round(health["oldest_s"], 1))
        if health["state"] != "unreachable":
            self._unreachable_since_s = None
            return outbox
        if self._unreachable_since_s is None:
            self._unreachable_since_s = time.monotonic()
        outage_s = time.monotonic() - self._unreachable_since_s
        return outbox._replace(outage_s=round(outage_s, 1)) if outage_s >= OUTAGE_S else outbox
