"""ChangeQueue: Cancels or starts a job, or pauses, resumes or empties a job queue. Kafka does not have this API.

* `change` is cancel, run, retry, pause, resume or empty; another one is UNSUPPORTED_VERSION.
  `features/jobs/admin/queues.py` has the permissions of each, and `admin/cluster.py` the outcomes.
* The jobs that it loads count for the client's quota to consume; with run, for its quota to produce.
* A change of many jobs stops after 15 seconds, or far above the quota. A repeated request continues it.
"""

from contextlib import nullcontext
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.load_quotas import limit_and_charge
from redbroker.engine.loads import count_load
from redbroker.features.jobs.admin.queues import PERMISSIONS, list_required_permissions
from redbroker.features.jobs.apis import CHANGE_QUEUE
from redbroker.features.jobs.requests.permissions import require_queue_permissions
from redbroker.security.quotas import CONSUMER_BYTES, PRODUCER_BYTES

QUOTAS = {"cancel": CONSUMER_BYTES, "empty": CONSUMER_BYTES, "run": PRODUCER_BYTES, "retry": CONSUMER_BYTES}
"""The changes that load jobs, and the quota for which these count."""


@CHANGE_QUEUE
async def change_queue(request: Any, ctx: RequestContext) -> Any:
    """Check the permissions, make a change to a job queue (such as pause or cancel), and return its outcome.

    A change that loads jobs from Redis first waits until the same user has few enough such changes running. The bytes
    that it loads count for the user's quota.
    """
    if request.change not in PERMISSIONS:
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This worker is older than the command. fix: update it")
    await ctx.engine.topics.reload()
    for permission, name in list_required_permissions(request.change, request.queue, ctx.engine.topics.all()):
        ctx.require(permission, name)
    quota = QUOTAS.get(request.change)
    limits = limit_and_charge(category=request.change, quota=quota, ctx=ctx) if quota else nullcontext()
    async with limits:
        # Check again, because permissions may have changed during the wait.
        require_queue_permissions(ctx, PERMISSIONS[request.change], request.queue)
        # `job` is the name of a job. The client chooses its length, so it counts for the quota like loaded bytes.
        count_load(len(request.job))
        outcome = await ctx.cluster.change_queue(request.queue, request.change, request.job)
        return CHANGE_QUEUE.Response(outcome=outcome)
