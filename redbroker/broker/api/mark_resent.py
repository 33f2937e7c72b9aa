"""MarkResent: Stores which dead letters were sent again. Kafka does not have this API.

* Only one holder at a time resends the dead letters of a topic. Each request takes or renews the lease, and `release`
  ends it. If another holder has it, `wait_ms` is the rest of its time, and nothing is marked.
* Offsets outside of the log are ignored, so the states of a partition grow only with its records.
* `targets` and `corrected_count` are for the audit log: the topics that the dead letters went to, and how many got
  another value. The log omits a target that the client may not write to.
* The rename of a group marks the retries that it has moved in the same way.
"""

from typing import Any, Literal

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.retry_topics import RETRY_TOPIC
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.audit.resends import format_resend_details
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.offset_ranges import LEASE_MS, take_resend_lease
from redbroker.security.permissions import Permission

REQUEST = """
    topic             str
    holder            str
    release           bool
    letters           []
        partition     i32
        offset        i64
    targets           []str  0+  #0
    corrected_count   i32    0+  #1
"""
RESPONSE = """
    throttle_time_ms  i32
    error_code        i16
    error_message     str  0+  ?0+ =null
    wait_ms           i32
"""
API = api(
    key=21_059,
    name="MarkResent",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.READ_TOPIC, Permission.WRITE_TOPIC),
    request=REQUEST,
    response=RESPONSE,
)

DEAD_LETTERS_MAX = 1_000
HOLDER_LENGTH_MAX = 64


@API
async def mark_resent(request: Any, ctx: RequestContext) -> Any:
    """Take, renew or release the lease for resending, and mark the dead letters of the request as resent."""
    # A resend names its targets, also if its dead-letter topic is named like a retry topic.
    if RETRY_TOPIC.fullmatch(request.topic) and not request.targets:
        wait_ms = await mark_with_lease(request, ctx, state="resent", change="move retries")
    else:
        details = _describe_resend(request, ctx)
        wait_ms = await mark_with_lease(request, ctx, state="resent", change="resend dead letters", **details)
    return API.Response(wait_ms=wait_ms)


def _describe_resend(request: Any, ctx: RequestContext) -> dict[str, str]:
    """Return the fields of the audit line for a resend."""
    positions = [(dead_letter.partition, dead_letter.offset) for dead_letter in request.letters[:DEAD_LETTERS_MAX]]
    named_targets = request.targets[:DEAD_LETTERS_MAX]
    targets = [name for name in named_targets if ctx.allows(Permission.WRITE_TOPIC, name, quiet=True)]
    return format_resend_details(
        positions, count=len(positions), targets=targets, corrected_count=request.corrected_count
    )


async def mark_with_lease(
    request: Any, ctx: RequestContext, *, state: Literal["resent", "dismissed"], change: str, **details: str
) -> int:
    """Take, renew or release the lease, mark the dead letters of the request, and audit that as `change`. Return 0.

    The lease ensures that only one process at a time marks the dead letters of a topic. `request.holder` identifies
    the process. If another one has the lease, mark nothing, and return how many milliseconds its lease still lasts.
    """
    for permission in API.resource_permissions:
        ctx.require(permission, request.topic)
    topic = await ctx.engine.topics.find(request.topic)
    if topic is None or not all(0 <= dead_letter.partition < topic.partitions for dead_letter in request.letters):
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
    if len(request.letters) > DEAD_LETTERS_MAX or len(request.holder) > HOLDER_LENGTH_MAX:
        limits = f"{DEAD_LETTERS_MAX} letters, and a holder of {HOLDER_LENGTH_MAX} characters"
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {limits}.")
    storage = ctx.engine.storage
    first_partition = ctx.engine.log.partitions.get(topic, 0)  # the lease of the whole topic is stored with it
    lease_ms = 0 if request.release else LEASE_MS  # a lease of 0 ms releases it
    wait_ms = await take_resend_lease(storage, first_partition, request.holder, lease_ms)
    if request.letters and not wait_ms:
        positions = [(dead_letter.partition, dead_letter.offset) for dead_letter in request.letters]
        fields = {"letters": str(len(positions))} | details
        async with ctx.audit_block(change, topic=topic.name, **fields):
            await store_letter_states(ctx.engine.storage, ctx.engine.log, topic, positions, state)
    return wait_ms
