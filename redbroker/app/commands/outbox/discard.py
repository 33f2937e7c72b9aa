"""`redbroker outbox discard`: deletes an event that waits."""

from redbroker.app.commands import TARGET, Argument
from redbroker.app.commands.outbox.shared import DRY_RUN, FORMAT, YES, Output, Table, fail
from redbroker.base.logs import to_string_or_base64

ARGUMENTS = (TARGET, Argument("event", "ID", "The id of the event, as `list` shows it."), YES, DRY_RUN, FORMAT)


def command(target: str, event: str, yes: bool, dry_run: bool, format: str | None) -> None:
    """Delete an event from the outbox, so that the later ones with its key are sent.

    With --format json, it prints the deleted key and value. An event that the relay is sending may still arrive.
    """
    from redbroker.features.outbox.rows import discard_row, find_row

    output = Output(format)
    table = Table(target)
    row = table.run(lambda sql: find_row(sql, event))
    if row is None:
        fail(f"the outbox has no event {event!r}; fix: see `redbroker outbox list {target}`")
    description = f"event {event} for topic {row['topic']}"
    if not output.confirm(f"this deletes {description}, which is then never sent", yes=yes, dry_run=dry_run):
        return
    values = table.run(lambda sql: discard_row(sql, event))
    if not values:
        fail(f"not done: {description} was sent or deleted meanwhile")
    output.print([f"discarded {description}"], {**row, "value": to_string_or_base64(values[0])})
