"""The list of transactions, the page of one, and its abort."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode
from uuid import UUID

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.reports.transactions import (
    build_transaction_row,
    check_abortable,
    load_partition_rows,
    load_transaction,
    load_transaction_starts,
)
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.faults import sentence_of
from redbroker.console.forms import form_of
from redbroker.console.listing import Listing
from redbroker.console.rendering import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.machines.transaction import Transaction


ROWS_MAX = 100
"""Transactions, partitions or groups on one page."""
READ_MAX = 10_000
"""Transactional ids that one page reads. Each costs a call to Redis."""
RENEWED_MAX = 1_000
"""A list of more transactional ids is not renewed by itself."""
EXAMINED_MAX = 10
"""For so many open transactions, the list shows whom they hold up."""
HANGS_S = 300
"""As in the alert TransactionOpenTooLong."""
COLUMNS: Mapping[str, Callable[[Any], Any]] = {
    "name": lambda each: each["transactional_id"],
    "state": lambda each: each["state"],
    "open": lambda each: -1 if each["open_s"] is None else each["open_s"],
}


async def transactions(request: Request) -> Response:
    """`/transactions?q=…&open=1&sort=…&page=…`: first the open ones, the oldest first."""
    engine = console_of(request).engine
    visitor = visitor_of(request)
    listing = Listing(request, ROWS_MAX, COLUMNS, "-open")
    only_open = request.query_params.get("open") == "1"
    names = sorted(name for name in await engine.transactions.names() if listing.fits(name))
    names = [name for name in names if visitor.sees_transaction(name)]
    await engine.topics.reload()
    found = await engine.transactions.get_all(names[:READ_MAX])
    seen = {name: visible_part(request, each) for name, each in found.items() if each.is_open or not only_open}
    summaries = [summary(request, name, each) for name, each in seen.items()]
    rows = listing.page(summaries)
    for each in sorted((each for each in rows if each["open_s"]), key=lambda each: -each["open_s"])[:EXAMINED_MAX]:
        with contextlib.suppress(KafkaError):  # its own page has the reason
            each["held_up"] = await held_up(request, seen[each["transactional_id"]])
    return page(
        request,
        "transactions/transactions.html",
        rows=rows,
        listing=listing,
        only_open=only_open,
        hanging=sum(each["hangs"] for each in summaries),
        unread=max(0, len(names) - READ_MAX),
        renewed=len(names) <= RENEWED_MAX,
    )


def visible_part(request: Request, found: Transaction) -> Transaction:
    """Return a transaction without the topics and groups that the visitor may not know."""
    topics = console_of(request).engine.topics
    visitor = visitor_of(request)
    ids = {each for each, _ in found.partitions}
    seen = {each for each in ids if (topic := topics.by_id(UUID(each))) and visitor.sees_topic(topic.name)}
    return found._replace(
        partitions=frozenset(each for each in found.partitions if each[0] in seen),
        groups=frozenset(filter(visitor.sees_group, found.groups)),
    )


def summary(request: Request, name: str, found: Transaction) -> dict[str, Any]:
    """Return the row of a transaction. It hangs if it is open for a long time, or for longer than its time-out."""
    known = build_transaction_row(console_of(request).engine, name, found)
    hangs = (known["open_s"] or 0) > min(HANGS_S, known["timeout_s"])
    return known | {"hangs": hangs, "partitions": len(found.partitions), "held_up": None}


def first_partitions(found: Transaction) -> Transaction:
    """Return a transaction with no more partitions than a page examines."""
    return found._replace(partitions=frozenset(sorted(found.partitions)[:ROWS_MAX]))


async def held_up(request: Request, found: Transaction) -> list[str]:
    """Return the groups with offsets in the transaction, and those that have not read past its beginning.

    Redis does not know which consumers use read_committed. But the others read past it.
    """
    console = console_of(request)
    visitor = visitor_of(request)
    places = await load_transaction_starts(console.engine, first_partitions(found))
    firsts = {TopicPartition(topic.name, number): first for topic, number, first in places if first is not None}
    topics = {at.topic for at in firsts}
    await console.history.refresh()
    readers = {each["group"] for each in console.history.lag_rows if each["topic"] in topics and visitor.sees_lag(each)}
    names = sorted(readers)[:ROWS_MAX]
    groups = set(found.groups)
    for name, lags in zip(names, await console.engine.lags.read(names), strict=True):
        for at, lag in () if isinstance(lags, KafkaError) else lags.partitions.items():
            if at in firsts and not isinstance(lag, KafkaError) and lag.next_offset <= firsts[at]:
                groups.add(name)
    return sorted(groups)


async def transaction_of(request: Request) -> tuple[str, Transaction]:
    """Return the transactional id in the URL, and what the visitor may know of its last transaction."""
    engine = console_of(request).engine
    visitor = visitor_of(request)
    name = request.query_params.get("id", "")
    visitor.require(Permission.DESCRIBE_TRANSACTIONAL_ID, name)
    await engine.topics.reload()
    return name, visible_part(request, await load_transaction(engine, name, visitor.sees_transaction))


async def transaction(request: Request) -> Response:
    """`/transaction?id=…`. An id may contain any character, so it is no part of the path."""
    name, found = await transaction_of(request)
    try:
        rows = await load_partition_rows(console_of(request).engine, first_partitions(found))
        groups = await held_up(request, found)
        error = ""
    except KafkaError as failure:  # a Redis master that does not reply is a usual reason why a transaction hangs
        groups, rows, error = [], [], sentence_of(failure)
    return page(
        request,
        "transactions/transaction.html",
        transaction=summary(request, name, found),
        held_up=groups,
        partitions=rows,
        error=error,
        may_abort=found.deadline_ms is not None
        and visitor_of(request).changes(Permission.WRITE_TRANSACTIONAL_ID, name),
    )


async def ask_to_abort(request: Request) -> Response:
    """`/transaction/abort?id=…`: what an abort does."""
    visitor_of(request).require_change(Permission.WRITE_TRANSACTIONAL_ID, request.query_params.get("id", ""))
    name, found = await transaction_of(request)
    check_abortable(name, found)
    return page(
        request, "transactions/transaction_abort.html", transaction=summary(request, name, found), number=found.number
    )


async def abort(request: Request) -> Response:
    """`POST /transaction/abort?id=…`: abort the transaction that the page has shown, and never a later one.

    It needs the right of InitProducerId, with which Kafka's admin clients end a transaction and fence its producer.
    """
    engine = console_of(request).engine
    visitor = visitor_of(request)
    name = request.query_params.get("id", "")
    visitor.require_change(Permission.WRITE_TRANSACTIONAL_ID, name)
    form = await form_of(request)
    found = await load_transaction(engine, name, visitor.sees_transaction)
    if form.get("number") != str(found.number) or not await cluster_of(request).abort_transaction(name, found.number):
        raise UsageError("This transaction has ended meanwhile, so nothing was aborted.")
    return RedirectResponse(f"/transaction?{urlencode({'id': name, 'result': 'aborted'})}", 303)


routes = [
    Route("/transactions", transactions),
    Route("/transaction", transaction),
    Route("/transaction/abort", ask_to_abort),
    Route("/transaction/abort", abort, methods=["POST"]),
]
