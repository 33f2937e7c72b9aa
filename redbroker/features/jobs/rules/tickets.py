"""The ticket of a request: its name in Redis, which also says where it stands in line, and for how long.

    2  1799512345678  5f0c9e1d7a3b4c26  000000000000002a  1799512347678
    │  sent           address           number            deadline
    └ priority        └──────────── its id ────────────┘

The parts have no gaps, and tickets sort as their requests should start. Times are in ms by the clock of Redis.
The address is that of the calling process. `lua/lib/request_tickets.lua` reads tickets, too.
"""

import os

TICKET_LENGTH = 59

PRIORITY = 0
SENT_MS = slice(1, 14)
ADDRESS = slice(14, 30)
ID = slice(14, 46)
DEADLINE_MS = slice(46, TICKET_LENGTH)
"""Where a ticket has its parts."""
PRIORITY_DIGITS = {"high": "1", "normal": "2", "low": "3"}


def create_address() -> str:
    """Return a new name for a process that asks or replies."""
    return os.urandom(8).hex()


def build_ticket(priority: str, sent_ms: int, deadline_ms: int, address: str, number: int) -> str:
    """Return the ticket of the request with this `number` among those of its caller."""
    return f"{PRIORITY_DIGITS[priority]}{sent_ms:013d}{address}{number:016x}{deadline_ms:013d}"
