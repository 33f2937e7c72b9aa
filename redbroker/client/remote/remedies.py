"""What the error code in a broker's response asks of the client. It is the same for every request.

    LOOK_UP   The broker may be the wrong one by now. Find the leader or coordinator again, and repeat the request.
    WAIT      The broker is the right one, but is not ready. Repeat the request after a delay.
    REPORT    A repetition would get the same code. The caller decides what follows.

Heartbeats, fetches and batches are repeated by their callers, which change them in between.
"""

import enum
from collections.abc import Awaitable, Callable

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError

FAILOVER_WAIT_S = 15.0
"""For so long, a request is repeated whose result a caller needs. Kafka replaces a dead broker after 9 s."""
BRIEF_WAIT_S = 1.0
"""For so long, a request is repeated that must not hold up a stop. That finds a coordinator that has moved."""


class Remedy(enum.Enum):
    """What a client does after an error."""

    LOOK_UP = enum.auto()
    WAIT = enum.auto()
    REPORT = enum.auto()


REMEDIES = {
    ErrorCode.CONCURRENT_TRANSACTIONS: Remedy.WAIT,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS: Remedy.WAIT,
    ErrorCode.NOT_ENOUGH_REPLICAS: Remedy.WAIT,
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND: Remedy.WAIT,
    ErrorCode.THROTTLING_QUOTA_EXCEEDED: Remedy.WAIT,
    ErrorCode.UNSTABLE_OFFSET_COMMIT: Remedy.WAIT,
    ErrorCode.CORRUPT_MESSAGE: Remedy.REPORT,  # the stored log is damaged
}
"""The exceptions to the rule of `choose_remedy`."""


def choose_remedy(error: KafkaError) -> Remedy:
    """Return what an error asks of the client. As a rule, that is LOOK_UP if Kafka calls it retriable, else REPORT."""
    return REMEDIES.get(error.code, Remedy.LOOK_UP if error.retriable else Remedy.REPORT)


def is_temporary(error: KafkaError) -> bool:
    """Return whether the request should be repeated after this error."""
    return choose_remedy(error) is not Remedy.REPORT


async def repeat[T](request: Callable[[], Awaitable[T]], within_s: float) -> T:
    """Return the result of a request that may run twice. Repeat it after temporary errors, for up to `within_s`."""
    return await Backoff(0.05, 1.0).retry(request, is_temporary, within_s=within_s)
