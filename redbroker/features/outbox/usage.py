"""What the outbox of a process and its relay know of each other. A process without a relay never imports that."""


class OutboxUsage:
    """Whether this process has a relay, and whether something was added since its last relay has stopped.

    In `app.test()`, the relay reads the table only after that, because other tests may have no database.
    """

    has_relay = False
    has_added = False
