"""Warns if a handler or job passes the id of an outbox event on to its own topic, where inboxes may skip the record.

The header is sent as it is, because a program may repeat an event on purpose.
"""

from collections.abc import Collection, Mapping
from typing import Any

from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.client.config import warn_once

HEADER = "outbox-id"
"""`<topic>/<id>`. With the topic, a record to which a handler has copied the headers is not taken for the event."""


def warn_of_forwarded_id(app: Any, topic: str, headers: Any) -> None:
    """Warn once for each topic if the running handler of `app` reads `topic`, and `headers` name one of its events."""
    call = CURRENT_CALL.get()
    if call is None or call.context is None or not _has_event_id(headers, topic):
        return
    reading_app = getattr(call.context, "app", app)  # a `Job` does not know its app
    if reading_app is app and call.context._topic == topic:
        warn_once(
            f"A handler or job of {topic} sends a record to {topic} with the header {HEADER} of an earlier event. If"
            " key and value are the same, too, an inbox takes it for that event, and skips it. Fix: if it is a new"
            f" event, leave out {HEADER} when you pass on headers."
        )


def _has_event_id(headers: Any, topic: str) -> bool:
    """Return whether `headers` have the id of an event of `topic`. The producer rejects wrong headers later."""
    if not isinstance(headers, Collection):  # reading an iterator would take its headers from the record
        return False
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    for pair in pairs:
        match pair:
            case (name, bytes(event_id)) if name == HEADER:
                return event_id.startswith(f"{topic}/".encode())
            case (name, str(text)) if name == HEADER:
                return text.startswith(f"{topic}/")
    return False
