"""Notes that a handler uses or cancels a job. Its retry may then have to send it again: see `repeated_jobs.py`.

A job is named by its id, or by its queue and its `unique` key.
"""

from weakref import WeakValueDictionary

from redbroker.app.sending.handler_call import CURRENT_CALL


class Use:
    """Says whether a handler has used the name of a job since `watch_use`."""

    __slots__ = ("__weakref__", "has_happened")

    def __init__(self) -> None:
        self.has_happened = False


WATCHED_USES = WeakValueDictionary[tuple[str, ...], Use]()


def watch_use(*name: str) -> Use:
    """Begin to watch for a use of this name, for as long as the returned object exists."""
    return WATCHED_USES.setdefault(name, Use())


def note_use(*name: str) -> None:
    """Within a handler, note that it uses the job with this name."""
    if CURRENT_CALL.get() is not None and (use := WATCHED_USES.pop(name, None)):
        use.has_happened = True
