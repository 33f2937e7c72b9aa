"""Recognises a write that passes by the transaction of a handler with `inbox=`. Each attempt would repeat it.

The adapters of Django and SQLAlchemy refuse such a write on the inbox's own engine or alias. Another engine or alias
is left alone: it leads to another database, or is meant to have transactions of its own.
"""

import re

from redbroker.app.sending.handler_call import CURRENT_CALL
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

    Tasks and pool work that outlive a call still belong to it if it has failed, because the next attempt repeats them.
    """
    call = CURRENT_CALL.get()
    if call is None or not isinstance(call.outbox_sends, TransactionSends):
        return None
    has_succeeded = call.has_ended and not call.has_failed
    return None if has_succeeded else call.outbox_sends.connection.unwrapped
