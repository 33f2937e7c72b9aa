"""Lets a record continue with the attempts that it has used with earlier owners of its partition."""

from redbroker.app.calls.outage_watch import FailureOutcome
from redbroker.app.handlers.order.partition_work import Failure
from redbroker.app.handlers.subscription import Subscription
from redbroker.client.failure_headers import (
    AT_FAULT_HEADER,
    RetriedRecord,
    build_history_headers,
    find_earlier_attempts,
)
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.used_attempts import UsedAttempts

UNKNOWN_CAUSE = "an error in an earlier process"


def restore_failure(subscription: Subscription, record: ConsumerRecord, used: UsedAttempts, now_ms: int) -> Failure:
    """Return how a record that was just read goes on waiting. It gets the headers that its last failure gave it.

    It waits no longer than the present backoff: a deploy may have shortened that, or the writer's clock was ahead.
    """
    backoff_ms = round(subscription.retry.pause_s(used.attempts) * 1000)
    due_ms = min(used.due_s * 1000, now_ms + backoff_ms)
    cause = used.cause or UNKNOWN_CAUSE
    origin = find_earlier_attempts(record, subscription.topic.name)
    is_retry = record.topic != subscription.topic.name  # then its group says whether the handler gets it
    history = origin._replace(attempts=used.attempts, group=origin.group if is_retry else subscription.group)
    headers = build_history_headers(record, history, cause, due_ms)
    if used.is_at_fault:
        headers.append((AT_FAULT_HEADER, b"1"))
    return Failure(
        RetriedRecord(*record._replace(headers=headers)),
        FailureOutcome.COUNTS,
        reason=cause,
        attempts=used.attempts,
        delay_s=max(0, due_ms - now_ms) / 1000,
        is_limited=True,
    )
