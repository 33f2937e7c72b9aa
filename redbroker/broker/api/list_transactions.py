"""ListTransactions: Returns the transactional ids that match all filters, with their state (KIP-664).

* One worker returns all of them (see `lists_all`). Ids that the client may not describe are omitted.
* The response names the states in the filter that Kafka does not have.
* v1 adds the duration filter: transactions that have been open for longer. v2 adds the pattern, a regular expression in
  RE2 syntax for the whole id (KIP-1152).
"""

from __future__ import annotations

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import in_turns, lists_all
from redbroker.machines.subscriptions import matcher
from redbroker.machines.transaction import Transaction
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

State = API.response.struct("transaction_states")


@API
async def list_transactions(request: Any, ctx: RequestContext) -> Any:
    pattern = request.transactional_id_pattern
    matches = matcher(pattern) if pattern else bool
    names = [
        name
        async for name in in_turns(sorted(await ctx.engine.transactions.names()) if lists_all(ctx) else ())
        if matches(name) and ctx.allows(Permission.DESCRIBE_TRANSACTIONAL_ID, name, quiet=True)
    ]
    states = set(request.state_filters)
    producers = set(request.producer_id_filters)

    def is_wanted(name: str, known: Transaction) -> bool:
        if (states and known.state not in states) or (producers and known.producer.id not in producers):
            return False
        open_ms = known.open_ms(ctx.engine.transactions.now_ms(name)) if known.is_open else -1
        return bool(request.duration_filter < 0 or open_ms > request.duration_filter)

    listed = [
        State(name, known.producer.id, known.state)
        async for name, known in in_turns((await ctx.engine.transactions.get_all(names)).items())
        if is_wanted(name, known)
    ]
    unknown = [name for name in request.state_filters if name not in STATES]
    return API.Response(unknown_state_filters=unknown, transaction_states=listed)
