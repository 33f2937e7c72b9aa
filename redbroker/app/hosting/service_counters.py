"""Collects what an app writes and reads for the map of services, from the counters that its parts have anyway."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, cast

from redbroker.app.calls.labels import build_own_label
from redbroker.engine.groups.service_reporter import Counters
from redbroker.engine.groups.service_reports import Flow, OutboxState

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Counts
    from redbroker.app.calls.runner import Runner
    from redbroker.app.handlers.runner import SubscriptionRunner
    from redbroker.app.jobs.runner import QueueRunner
    from redbroker.app.sending.sender import Sender
    from redbroker.app.streams.runner import StreamRunner
    from redbroker.client.producer.producer import Producer

OUTAGE_S = 4.0
"""An outbox has an outage if it cannot use its database for so long. It replaces a dropped connection sooner."""


class ServiceCounters:
    """The counters of one run of an app."""

    def __init__(self, service: str, sender: Sender, producer: Producer) -> None:
        self._service = service
        self._sender = sender
        self._producer = producer
        self._earlier_waiting_jobs = Counter(sender.waiting_job_counts)
        self._unreachable_since_s: float | None = None

    def read(self, runners: list[Runner]) -> Counters:
        """Return the counters, with those of these runners."""
        records = Counter(self._producer._count_writes())
        for topic, count in (self._sender.waiting_job_counts - self._earlier_waiting_jobs).items():
            records[Flow(topic)] += count
        outbox = None
        for runner in runners:
            if runner.kind == "outbox":
                outbox = self._read_outbox(runner)
                continue
            for flow, count in _count_records(runner):
                records[flow] += count
        process = build_own_label(self._service, handler="").process
        return Counters(self._service, "sdk", process, records, outbox)

    def _read_outbox(self, relay: Runner) -> OutboxState:
        health = relay.health()
        outbox = OutboxState(health["waiting"], health["failed"], round(health["oldest_s"], 1))
        if health["state"] != "unreachable":
            self._unreachable_since_s = None
            return outbox
        if self._unreachable_since_s is None:
            self._unreachable_since_s = time.monotonic()
        outage_s = time.monotonic() - self._unreachable_since_s
        return outbox._replace(outage_s=round(outage_s, 1)) if outage_s >= OUTAGE_S else outbox


def _count_records(runner: Runner) -> Iterator[tuple[Flow, int]]:
    """Yield what a runner reads, and what it is declared to write, even if it has had no record yet."""
    if runner.kind == "subscription":
        runner = cast("SubscriptionRunner", runner)
        subscription = runner.subscription
        yield Flow(subscription.topic.name, subscription.group, subscription.dlq or ""), _count_finished(runner.counts)
        if subscription.options["to"]:
            yield Flow(subscription.options["to"]), 0  # the producer counts them
    elif runner.kind == "queue":
        runner = cast("QueueRunner", runner)
        yield Flow(runner.queue.name, group=runner.queue.name), _count_finished(runner._chain.counts)
    else:
        yield from cast("StreamRunner", runner).count_records()


def _count_finished(counts: Counts) -> int:
    return counts.handled + counts.dead + counts.skipped + counts.unhandled
