"""The list of transactions, the page of one, and its abort."""

import contextlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode
from uuid import UUID

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.reports.transactions import (
    TransactionRow,
    build_transaction_row,
    check_abortable,
    load_partition_rows,
    load_transaction,
    load_transaction_starts,
)
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.faults import format_error
from redbroker.console.forms import read_form
from redbroker.console.listing import Listing
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine.rules.transaction import Transaction


ROWS_MAX = 100
"""Transactions, partitions or groups on one page."""
READ_MAX = 10_000
"""Transactional ids that one page reads. Each costs a call to Redis."""
RENEWED_MAX = 1_000
"""A list of more transactional ids is not renewed by itself."""
EXAMINED_MAX = 10
"""The list shows which groups wait for a transaction only for this many of the oldest open ones."""
HANGS_S = 300
"""A transaction that is open for longer is shown as hanging. The alert TransactionOpenTooLong has the same limit."""


class ListedTransaction(TransactionRow):
    """A transaction as the pages show it."""

    hangs: bool
    partitions: int
    held_up: list[str] | None
    """The groups that wait for it. None if that was not examined."""


COLUMNS: Mapping[str, Callable[[ListedTransaction], Any]] = {
    "name": lambda row: row["transactional_id"],
    "state": lambda row: row["state"],
    "open": lambda row: -1 if row["open_s"] is None else row["open_s"],
}


async def show_transactions(request: Request) -> Response:
    """Show the list of transactions, the oldest open one first: `/transactions?q=…&open=1&sort=…&page=…`."""
    engine = get_console(request).engine
    user = get_user(request)
    listing = Listing(request, ROWS_MAX, COLUMNS, sort="-open")
    only_open = request.query_params.get("open") == "1"
    names = sorted(name for name in await engine.transactions.list_ids() if listing.matches(name))
    names = [name for name in names if user.sees_transaction(name)]
    await engine.topics.reload()
    stored_transactions = await engine.transactions.get_all(names[:READ_MAX])
    visible_transactions = {
        name: restrict_to_visible(request, transaction)
        for name, transaction in stored_transactions.items()
        if transaction.is_open or not only_open
    }
    all_rows = [
        build_listed_transaction(request, name, transaction) for name, transaction in visible_transactions.items()
    ]
    rows = listing.select_page(all_rows)
    open_rows = [row for row in rows if row["open_s"]]
    open_rows.sort(key=lambda row: row["open_s"] or 0, reverse=True)
    for row in open_rows[:EXAMINED_MAX]:
        with contextlib.suppress(KafkaError):  # the page of this transaction shows the error
            row["held_up"] = await find_held_up_groups(request, visible_transactions[row["transactional_id"]])
    return render_page(
        request,
        "transactions/transactions.html",
        rows=rows,
        listing=listing,
        only_open=only_open,
        hanging=sum(row["hangs"] for row in all_rows),
        unread=max(0, len(names) - READ_MAX),
        renewed=len(names) <= RENEWED_MAX,
    )


def restrict_to_visible(request: Request, transaction: Transaction) -> Transaction:
    """Return a transaction without the topics and groups that the user may not know."""
    topics = get_console(request).engine.topics
    user = get_user(request)
    topic_ids = {topic_id for topic_id, _ in transaction.partitions}
    visible_ids = set()
    for topic_id in topic_ids:
        topic = topics.by_id(UUID(topic_id))
        if topic and user.sees_topic(topic.name):
            visible_ids.add(topic_id)
    return transaction._replace(
        partitions=frozenset(
            (topic_id, partition) for topic_id, partition in transaction.partitions if topic_id in visible_ids
        ),
        groups=frozenset(filter(user.sees_group, transaction.groups)),
    )


def build_listed_transaction(request: Request, name: str, transaction: Transaction) -> ListedTransaction:
    """Return the row of a transaction. It hangs if it is open for a long time, or for longer than its time-out."""
    row = build_transaction_row(get_console(request).engine, name, transaction)
    hangs = (row["open_s"] or 0) > min(HANGS_S, row["timeout_s"])
    return {**row, "hangs": hangs, "partitions": len(transaction.partitions), "held_up": None}


def limit_partitions(transaction: Transaction) -> Transaction:
    """Return a copy of a transaction with only its first `ROWS_MAX` partitions, to limit the reads of one page."""
    return transaction._replace(partitions=frozenset(sorted(transaction.partitions)[:ROWS_MAX]))


async def find_held_up_groups(request: Request, transaction: Transaction) -> list[str]:
    """Return the consumer groups that may be waiting for an open transaction to end.

    These are the groups whose offsets it commits, and those that have not read past its first offset in one of its
    partitions. Only read_committed consumers wait there, and Redis does not know the isolation level of a group. But a
    read_uncommitted group soon reads past that offset, and is then no longer listed.
    """
    console = get_console(request)
    user = get_user(request)
    starts = await load_transaction_starts(console.engine, limit_partitions(transaction))
    first_offsets = {
        TopicPartition(topic.name, partition): offset for topic, partition, offset in starts if offset is not None
    }
    topics = {topic_partition.topic for topic_partition in first_offsets}
    await console.history.refresh()
    readers = {row["group"] for row in console.history.lag_rows if row["topic"] in topics and user.sees_lag(row)}
    names = sorted(readers)[:ROWS_MAX]
    groups = set(transaction.groups)
    for name, lags in zip(names, await console.engine.lags.read(names), strict=True):
        if isinstance(lags, KafkaError):
            continue
        for topic_partition, lag in lags.partitions.items():
            if (
                topic_partition in first_offsets
                and not isinstance(lag, KafkaError)
                and lag.next_offset <= first_offsets[topic_partition]
            ):
                groups.add(name)
    return sorted(groups)


async def load_requested_transaction(request: Request) -> tuple[str, Transaction]:
    """Return the transactional id in the URL, and what the user may know of its last transaction."""
    engine = get_console(request).engine
    user = get_user(request)
    name = request.query_params.get("id", "")
    user.require(Permission.DESCRIBE_TRANSACTIONAL_ID, name)
    await engine.topics.reload()
    return name, restrict_to_visible(request, await load_transaction(engine, name, user.sees_transaction))


async def show_transaction(request: Request) -> Response:
    """Show the last transaction of an id, and the groups that it holds up: `/transaction?id=…`.

    An id may contain any character, so it is no part of the path.
    """
    name, transaction = await load_requested_transaction(request)
    try:
        rows = await load_partition_rows(get_console(request).engine, limit_partitions(transaction))
        groups = await find_held_up_groups(request, transaction)
        error = ""
    except KafkaError as failure:  # a Redis master that does not reply is a usual reason why a transaction hangs
        groups = []
        rows = []
        error = format_error(failure)
    return render_page(
        request,
        "transactions/transaction.html",
        transaction=build_listed_transaction(request, name, transaction),
        held_up=groups,
        partitions=rows,
        error=error,
        # Only a transaction that is still running has a deadline.
        may_abort=transaction.deadline_ms is not None
        and get_user(request).may_change(Permission.WRITE_TRANSACTIONAL_ID, name),
    )


async def show_abort_form(request: Request) -> Response:
    """Show what an abort does, and the form that confirms it: `/transaction/abort?id=…`."""
    get_user(request).require_change(Permission.WRITE_TRANSACTIONAL_ID, request.query_params.get("id", ""))
    name, transaction = await load_requested_transaction(request)
    check_abortable(name, transaction)
    return render_page(
        request,
        "transactions/transaction_abort.html",
        transaction=build_listed_transaction(request, name, transaction),
        number=transaction.number,
    )


async def abort_transaction(request: Request) -> Response:
    """Abort the transaction that the page has shown, and never a later one: `POST /transaction/abort?id=…`.

    The form has the sequence number of the shown transaction, because its producer may have begun the next one
    meanwhile. An abort needs Write on the transactional id, as does InitProducerId, with which Kafka's admin clients
    end a transaction and fence its producer.
    """
    engine = get_console(request).engine
    user = get_user(request)
    name = request.query_params.get("id", "")
    user.require_change(Permission.WRITE_TRANSACTIONAL_ID, name)
    form = await read_form(request)
    transaction = await load_transaction(engine, name, user.sees_transaction)
    is_same_transaction = form.get("number") == str(transaction.number)
    was_aborted = is_same_transaction and await get_cluster(request).abort_transaction(name, transaction.number)
    if not was_aborted:
        raise UsageError("This transaction has ended meanwhile, so nothing was aborted.")
    return RedirectResponse(f"/transaction?{urlencode({'id': name, 'result': 'aborted'})}", 303)


routes = [
    Route("/transactions", show_transactions),
    Route("/transaction", show_transaction),
    Route("/transaction/abort", show_abort_form),
    Route("/transaction/abort", abort_transaction, methods=["POST"]),
]
