"""A config: its definition, the checks of its values, and its form in DescribeConfigs responses.

Values are strings, as in Kafka's protocol. A check returns the normalised string, or raises ValueError with the reason.
"""

import enum
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

INT_MAX = 2**31 - 1
LONG_MAX = 2**63 - 1

Check = Callable[[str], str]


class ConfigType(enum.IntEnum):
    """The type of a config, as DescribeConfigs numbers it (KIP-569)."""

    UNKNOWN = 0
    BOOLEAN = 1
    STRING = 2
    INT = 3
    SHORT = 4
    LONG = 5
    DOUBLE = 6
    LIST = 7
    CLASS = 8
    PASSWORD = 9


class ConfigSource(enum.IntEnum):
    """Where a value is set, as DescribeConfigs numbers it (KIP-226)."""

    TOPIC = 1
    DYNAMIC_BROKER = 2
    DYNAMIC_DEFAULT_BROKER = 3
    STATIC_BROKER = 4
    DEFAULT = 5
    GROUP = 8


class Synonym(NamedTuple):
    """A broker config that is the default of a topic or group config. Its value is multiplied by `factor`."""

    name: str
    factor: int = 1


@dataclass(frozen=True, slots=True)
class Config:
    """One config. Without a default, it is unset.

    `setting` is the setting of RedBroker with the same meaning. Clients can change only `dynamic` configs.
    """

    name: str
    type: ConfigType
    default: str | None
    documentation: str
    check: Check
    synonyms: tuple[Synonym, ...] = ()
    setting: str | None = None
    dynamic: bool = True


class SourcedValue(NamedTuple):
    """A value of a config, and the level at which it is set."""

    name: str
    value: str | None
    source: ConfigSource


class ConfigDescription(NamedTuple):
    """One config in a DescribeConfigs response. The first of `synonyms` is in effect."""

    name: str
    value: str | None
    source: ConfigSource
    type: ConfigType
    documentation: str
    read_only: bool
    synonyms: tuple[SourcedValue, ...]


# --- checks ---------------------------------------------------------------------------------------------------


class NoWholeNumber(ValueError):
    """A config needs a whole number, and has got something else, such as a number with a unit."""


def accept_any(value: str) -> str:
    """Return the value unchanged. This is the check of a config that accepts every string."""
    return value


def check_boolean(value: str) -> str:
    """Return `true` or `false` in lower case. Raises ValueError for other words."""
    word = value.lower()
    if word not in ("true", "false"):
        raise ValueError("expected true or false")
    return word


def make_range_check(minimum: int, maximum: int) -> Check:
    """Return a check that accepts whole numbers from `minimum` to `maximum`."""

    def check(value: str) -> str:
        if not re.fullmatch(r"[+-]?\d{1,20}", value, re.ASCII):
            raise NoWholeNumber("expected a whole number")
        number = int(value)
        if number < minimum:
            raise ValueError(f"the minimum is {minimum}")
        if number > maximum:
            raise ValueError(f"the maximum is {maximum}")
        return str(number)

    return check


def make_integer_check(type_: ConfigType, minimum: int | None = None) -> Check:
    """Return a check that accepts the numbers of Java's int or long, and only from `minimum` on if that is given."""
    maximum = INT_MAX if type_ is ConfigType.INT else LONG_MAX
    if minimum is None:
        minimum = -maximum - 1  # the lowest number of the type
    return make_range_check(minimum, maximum)


def check_address_limits(value: str) -> str:
    """Normalise a list of ADDRESS:NUMBER, such as `10.0.0.7:500,::1:20`. Raises ValueError if it is malformed."""
    check_limit = make_range_check(0, INT_MAX)
    entries = []
    for entry in value.split(","):
        if not entry.strip():
            continue
        raw_address, _, raw_limit = entry.rpartition(":")
        try:
            address = ip_address(raw_address.strip())
            limit = check_limit(raw_limit.strip())
        except ValueError:
            raise ValueError("expected ADDRESS:NUMBER,…, for example 10.0.0.7:500") from None
        entries.append(f"{address}:{limit}")
    return ",".join(entries)


def check_decimal(value: str) -> str:
    """Return the value if it is a number, with or without a fraction. Raises ValueError otherwise."""
    if not re.fullmatch(r"[+-]?(\d{1,309}\.?\d{0,30}|\.\d{1,30})([eE][+-]?\d{1,3})?", value, re.ASCII):
        raise ValueError("expected a number")
    return value


def check_ratio(value: str) -> str:
    """Normalise a number from 0 to 1. Raises ValueError for other values."""
    with suppress(ValueError):
        number = float(value)
        if 0 <= number <= 1:
            return str(number)
    raise ValueError("expected a number from 0 to 1")


def make_choice_check(*words: str) -> Check:
    """Return a check that accepts one of these words."""

    def check(value: str) -> str:
        if value not in words:
            raise ValueError(f"expected one of {', '.join(words)}")
        return value

    return check


def make_list_check(*words: str) -> Check:
    """Return a check that accepts a comma-separated list of these words, each at most once. It may be empty."""

    def check(value: str) -> str:
        parts = [part.strip() for part in value.split(",")] if value else []
        has_duplicates = len(set(parts)) < len(parts)
        if has_duplicates or not set(parts) <= set(words):
            raise ValueError(f"expected a comma-separated list of {', '.join(words)}, each at most once")
        return ",".join(parts)

    return check
