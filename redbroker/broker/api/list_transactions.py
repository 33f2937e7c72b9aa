"""ListTransactions: Returns the transactional ids that match all filters, with their state (KIP-664).

* One worker returns all of them (see `is_listing_worker`). Ids that the client may not describe are omitted.
* The response names the states in the filter that Kafka does not have.
* v1 adds the duration filter: transactions that have been open for longer. v2 adds the pattern, a regular expression in
  RE2 syntax for the whole id (KIP-1152).
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import is_listing_worker
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.engine.rules.subscriptions import compile_pattern
from redbroker.engine.rules.transaction import Transaction
from redbroker.security.permissions import Permission

API = api(
    key=66,
    name="ListTransactions",
    versions="0-2",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_TRANSACTIONAL_ID,),
    coordinator=True,
    request="""
        state_filters    []str
        producer_id_filters []i64
        duration_filter  i64   1+  =-1
        transactional_id_pattern str 2+ ?2+ =null
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        unknown_state_filters []str
        transaction_states []
            transactional_id str
            producer_id  i64
            transaction_state str
    """,
)
STATES = frozenset(
    {
        "Empty",
        "Ongoing",
        "PrepareCommit",
        "PrepareAbort",
        "CompleteCommit",
        "CompleteAbort",
        "Dead",
        "PrepareEpochFence",
    }
)

TransactionEntry = API.response.struct("transaction_states")


@API
async def list_transactions(request: Any, ctx: RequestContext) -> Any:
    """Return the transactional ids that match all filters of the request, with their producer and state."""
    transactional_ids = await list_visible_ids(request.transactional_id_pattern, ctx)
    states = set(request.state_filters)
    producer_ids = set(request.producer_id_filters)

    def matches_filters(transactional_id: str, transaction: Transaction) -> bool:
        """Return True if the state, the producer and the duration match. An empty filter matches everything."""
        if states and transaction.state not in states:
            return False
        if producer_ids and transaction.producer.id not in producer_ids:
            return False
        if request.duration_filter < 0:  # Kafka's "no filter"
            return True
        if not transaction.is_open:
            return False
        now_ms = ctx.engine.transactions.now_ms(transactional_id)
        return bool(transaction.open_ms(now_ms) > request.duration_filter)

    transactions = await ctx.engine.transactions.get_all(transactional_ids)
    entries = [
        TransactionEntry(transactional_id, transaction.producer.id, transaction.state)
        async for transactional_id, transaction in iterate_in_turns(transactions.items())
        if matches_filters(transactional_id, transaction)
    ]
    unknown_states = [state for state in request.state_filters if state not in STATES]
    return API.Response(unknown_state_filters=unknown_states, transaction_states=entries)


async def list_visible_ids(pattern: str | None, ctx: RequestContext) -> list[str]:
    """Return the sorted transactional ids that match the pattern, if any, and that the client may describe.

    Clients ask all workers and join the responses. So only one worker lists the ids, and the others return none.
    """
    # Without a pattern, `bool` matches every id, because no id is empty.
    matches_pattern = compile_pattern(pattern) if pattern else bool
    if not is_listing_worker(ctx):
        return []
    all_ids = await ctx.engine.transactions.list_ids()
    return [
        transactional_id
        async for transactional_id in iterate_in_turns(sorted(all_ids))
        if matches_pattern(transactional_id)
        and ctx.allows(Permission.DESCRIBE_TRANSACTIONAL_ID, transactional_id, quiet=True)
    ]
