"""`redbroker outbox retry`: ends the backoff of failed events."""

from redbroker.app.commands import TARGET, Argument
from redbroker.app.commands.outbox.shared import FORMAT, Output, Table, fail

ARGUMENTS = (TARGET, Argument("--event", "ID", "Only this event, with the id that `list` shows."), FORMAT)


def command(target: str, event: str | None, format: str | None) -> None:
    """Let the relay try the failed events again, without waiting for the end of their backoff."""
    from redbroker.features.outbox.rows import retry_rows

    output = Output(format)
    retried_count = Table(target).run(lambda sql: retry_rows(sql, event))
    if event is not None and not retried_count:
        fail(f"the outbox has no failed event {event!r}; fix: see `redbroker outbox list {target}`")
    output.print([f"failed events that the relay tries again: {retried_count:,}"], {"retried": retried_count})
