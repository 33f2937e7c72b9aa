"""The default of `app.outbox(poll=…)`. It has its own file, so that an app without an outbox imports little."""

POLL_MS = 20


class DefaultPoll(str):
    """Differs in type from an equal duration that a user has passed: only with the default may the relay sleep."""


DEFAULT_POLL = DefaultPoll(f"{POLL_MS}ms")
