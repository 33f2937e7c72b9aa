"""Recognises a write that passes by the transaction of a handler with `inbox=`. Each attempt would repeat it.

The adapters of Django and SQLAlchemy refuse such a write on the inbox's own engine or alias. Another engine or alias
is left alone: it leads to another database, or is meant to have transactions of its own.

A `threading.Thread` may work for others, so its write is only reported, when it has ended: see `thread_pools.py`.
"""

import re
from collections.abc import Callable

from redbroker.app.sending.handler_call import CURRENT_CALL, IS_POOL_WORK, STARTED_THREAD
from redbroker.features.outbox.transaction_sends import TransactionSends

WRITE = re.compile(
    r"""(?: \s | /\*.*?\*/ | --[^\n]* )*+
    (?: (?: INSERT | UPDATE | DELETE | MERGE | REPLACE ) \b
      | WITH \b .* \b (?: INSERT \s+ INTO | DELETE \s+ FROM | UPDATE \s+ \S+ \s+ SET ) \b
    )""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)


def is_write(sql: object) -> bool:
    """Return whether a statement changes rows, as far as its text shows that."""
    return isinstance(sql, str) and WRITE.match(sql) is not None


def find_handler_connection() -> object | None:
    """Return the library's connection of the handler with `inbox=` to which the running code belongs, or None.

    Pool work that outlives a failed call still belongs to it, because the next attempt repeats it. A task that outlives
    its call does not: it may serve all later ones.
    """
    call = CURRENT_CALL.get()
    if call is None or not isinstance(call.outbox_sends, TransactionSends):
        return None
    if call.has_ended and not (call.has_failed and IS_POOL_WORK.get()):
        return None
    return call.outbox_sends.connection.unwrapped


def note_thread_write(is_beside: Callable[[object], bool]) -> None:
    """Note a write if a handler with `inbox=` has started this thread, and `is_beside` is true for its connection."""
    started = STARTED_THREAD.get()
    if started is None or not isinstance(started.outbox_sends, TransactionSends) or CURRENT_CALL.get() is not None:
        return
    if is_beside(started.outbox_sends.connection.unwrapped):
        started.reports.add(started.outbox_sends.sender.report_thread_write)


def refuse_write(message: str) -> None:
    """Raise RuntimeError for a write beside the handler of `find_handler_connection`, unless it has just succeeded."""
    call = CURRENT_CALL.get()
    assert call is not None and isinstance(call.outbox_sends, TransactionSends)
    call.outbox_sends.refuse_write(RuntimeError(message))
