"""Quotas as people write and read them: `*` for each user without an own one, and amounts such as `10MB/s`."""

from __future__ import annotations

import re
from decimal import Decimal

from redbroker.base.errors import UsageError
from redbroker.base.units import size_bytes
from redbroker.operations.names import Label, as_flag, user_name
from redbroker.security.quotas import (
    CONNECTIONS,
    CONSUMER_BYTES,
    MUTATIONS,
    PRODUCER_BYTES,
    REQUEST_TIME,
    QuotaEntity,
    entity_of,
)

NAMES = {
    PRODUCER_BYTES: "produce",
    CONSUMER_BYTES: "fetch",
    REQUEST_TIME: "request-time",
    MUTATIONS: "topic-changes",
    CONNECTIONS: "connections",
}
"""The name of each quota in commands and forms."""
EACH = "*"
UNITS = {
    "": 1,
    "k": 1_000,
    "M": 1_000_000,
    "G": 1_000_000_000,
    "Ki": 1 << 10,
    "Mi": 1 << 20,
    "Gi": 1 << 30,
}
BYTES = (PRODUCER_BYTES, CONSUMER_BYTES)


def named(user: str | None, client_id: str | None, ip: str | None, label: Label = as_flag) -> QuotaEntity:
    """Return the entity with these names. Raise `UsageError` without one."""
    names = {"user": user and user_name(user), "client-id": client_id, "ip": ip}
    given = {kind: None if name == EACH else name for kind, name in names.items() if name is not None}
    if not given:
        raise UsageError(f"whose quota? use {label('user')}, {label('client-id')}, both, or {label('ip')}")
    return entity_of(given)


def amount(text: str, key: str, label: Label = as_flag) -> float:
    """Return the number in `10MB/s`, `50%` or `5/s`. Raise `UsageError` if the unit is that of another quota."""
    number = text.strip().removesuffix("%" if key == REQUEST_TIME else "/s").strip()
    if key != REQUEST_TIME and (key in BYTES or number[-1:] in ("k", "M", "G")):
        nbytes = size_bytes(number)
        if nbytes is not None:
            return nbytes
    if not re.fullmatch(r"\d{1,308}(\.\d{1,340})?", number, re.ASCII):
        expected = "bytes per second, such as 500kB/s or 10MB/s" if key in BYTES else "a number, such as 5/s"
        if key == REQUEST_TIME:
            expected = "a share of the time of one worker, such as 50%"
        raise UsageError(f"{label(NAMES[key])} takes {expected}, not {text!r}")
    return float(number)


def shown(key: str, value: float | None) -> str | None:
    """Return an amount exactly, so that `quota set` accepts it."""
    if value is None:
        return None
    if key not in BYTES:
        return f"{Decimal(repr(value)).normalize():f}{'%' if key == REQUEST_TIME else '/s'}"
    unit = max((unit for unit, size in UNITS.items() if value % size == 0), key=UNITS.__getitem__)
    return f"{int(value) // UNITS[unit]} {unit}B/s"
