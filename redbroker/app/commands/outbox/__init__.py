"""Show, retry and discard the events in the outbox of your app, or move it to another cluster."""

SUBCOMMANDS = ("list", "retry", "discard", "move")
