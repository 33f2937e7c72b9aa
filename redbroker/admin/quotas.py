"""Quotas as people write and read them: `*` for each user without an own one, and amounts such as `10MB/s`."""

import re
from decimal import Decimal

from redbroker.admin.names import Label, format_as_flag, parse_user_name
from redbroker.base.errors import UsageError
from redbroker.base.units import parse_size_bytes
from redbroker.security.quotas import (
    CONNECTIONS,
    CONSUMER_BYTES,
    MUTATIONS,
    PRODUCER_BYTES,
    REQUEST_TIME,
    QuotaEntity,
    build_entity,
)

QUOTA_NAMES = {
    PRODUCER_BYTES: "produce",
    CONSUMER_BYTES: "fetch",
    REQUEST_TIME: "request-time",
    MUTATIONS: "topic-changes",
    CONNECTIONS: "connections",
}
"""The name of each quota in commands and forms."""
DEFAULT_ENTITY = "*"
"""Stands for each user, client id or address that has no quota of its own."""
UNITS = {
    "": 1,
    "k": 1_000,
    "M": 1_000_000,
    "G": 1_000_000_000,
    "Ki": 1 << 10,
    "Mi": 1 << 20,
    "Gi": 1 << 30,
}
BYTE_RATE_QUOTAS = (PRODUCER_BYTES, CONSUMER_BYTES)


def parse_entity(user: str | None, client_id: str | None, ip: str | None, label: Label = format_as_flag) -> QuotaEntity:
    """Return the quota entity for a user, client id or address. Those that are None are left out.

    The name `*` means Kafka's default entity. Raises `UsageError` if all three are None.
    """
    if user:
        user = parse_user_name(user)
    names: dict[str, str | None] = {}
    for entity_type, name in (("user", user), ("client-id", client_id), ("ip", ip)):
        if name is not None:
            names[entity_type] = None if name == DEFAULT_ENTITY else name  # Kafka's default entity has no name
    if not names:
        raise UsageError(f"whose quota? use {label('user')}, {label('client-id')}, both, or {label('ip')}")
    return build_entity(names)


def parse_quota(string: str, key: str, label: Label = format_as_flag) -> float:
    """Return the number in `10MB/s`, `50%` or `5/s`. Raise `UsageError` if it is no amount of the quota `key`."""
    number = string.strip().removesuffix(_get_suffix(key)).strip()
    has_multiplier = number.endswith(("k", "M", "G"))
    # Counts such as `5k/s` are parsed like sizes. A percentage cannot have a multiplier.
    if key in BYTE_RATE_QUOTAS or (has_multiplier and key != REQUEST_TIME):
        value = parse_size_bytes(number)
        if value is not None:
            return value
    if re.fullmatch(r"\d{1,308}(\.\d{1,340})?", number, re.ASCII):  # as many digits as a float can have
        return float(number)
    if key == REQUEST_TIME:
        expected = "a share of the time of one worker, such as 50%"
    elif key in BYTE_RATE_QUOTAS:
        expected = "bytes per second, such as 500kB/s or 10MB/s"
    else:
        expected = "a number, such as 5/s"
    raise UsageError(f"{label(QUOTA_NAMES[key])} takes {expected}, not {string!r}")


def format_quota(key: str, value: float | None) -> str | None:
    """Format a quota without rounding, as `quota set` accepts it: `10 MB/s`, `50%` or `5/s`. None stays None."""
    if value is None:
        return None
    if key not in BYTE_RATE_QUOTAS:
        number = Decimal(repr(value)).normalize()
        return f"{number:f}{_get_suffix(key)}"
    exact_units = [unit for unit, size in UNITS.items() if value % size == 0]
    largest_unit = max(exact_units, key=lambda unit: UNITS[unit])
    return f"{int(value) // UNITS[largest_unit]} {largest_unit}B/s"


def _get_suffix(key: str) -> str:
    """Return what follows the amount of a quota: `%` for the request time, and `/s` for all others."""
    return "%" if key == REQUEST_TIME else "/s"
