"""Describes the state of one subscription for `app.health()`, without a request to Redis."""

from typing import Any

from redbroker.app.calls.chain import Counts
from redbroker.app.calls.outage_watch import OutageWatch
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.start.group_start import GroupStart
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.values.schema_waits import SchemaWaits
from redbroker.client.clock import Clock
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.health import measure_oldest_s


class SubscriptionHealth:
    """Collects the state, lag and counts of one subscription from its parts. It changes nothing."""

    def __init__(
        self,
        subscription: Subscription,
        *,
        consumer: Consumer,
        clock: Clock,
        executor: Executor,
        counts: Counts,
        outages: OutageWatch,
        schema_waits: SchemaWaits,
        group_start: GroupStart,
    ) -> None:
        self._subscription = subscription
        self._consumer = consumer
        self._clock = clock
        self._executor = executor
        self._counts = counts
        self._outages = outages
        self._schema_waits = schema_waits
        self._group_start = group_start

    def describe(self) -> dict[str, Any]:
        """Return the state, lag and counts of the subscription: one entry of `app.health()["subscriptions"]`."""
        consumer_health = self._consumer.health()
        counts = self._counts
        # A handler that waits for the schema registry is not stuck: a restart would not help.
        busy_s = min(self._executor.oldest_s, self._schema_waits.seconds_since_long_wait)
        is_stuck = busy_s > self._subscription.stuck_after_s
        waiting_s = measure_oldest_s(self._executor.list_first_waiting(), self._clock.now_ms())
        outage = self._outages.health()
        if outage is not None:  # the lag leaves out the records in flight, which can be all that wait
            outage = {**outage, "unfinished_records": consumer_health.lag_records + self._executor.in_flight}
        return {
            "topic": self._subscription.topic.name,
            "group": self._subscription.group,
            "state": "stuck" if is_stuck else consumer_health.state,
            "lag_records": consumer_health.lag_records,
            "lag_s": max(consumer_health.lag_s, waiting_s),
            "partitions": len(consumer_health.assignment),
            "in_flight": self._executor.in_flight,
            "held_back": self._executor.held_back,
            "waiting_key_s": self._measure_key_wait_s(),
            "oldest_s": self._executor.oldest_s,
            "handled": counts.handled,
            "retried": counts.retried,
            "dead": counts.dead,
            "skipped": counts.skipped + sum(self._consumer.skipped().values()),
            "unhandled": counts.unhandled,
            "inbox_skipped": counts.inbox_skipped,
            "outage": outage,
            "outages": self._outages.count,
            **self._group_start.describe_wait(),
        }

    def _measure_key_wait_s(self) -> float:
        """Return how long the oldest failed record has held up its key; 0 if none does."""
        keys = self._executor.list_waiting(limit=1)
        return max(0, self._clock.now_ms() - keys[0].since_ms) / 1000 if keys else 0.0
