"""A config: its definition, the checks of its values, and its form in DescribeConfigs responses.

Values are strings, as in Kafka's protocol. A check returns the normalised string, or raises ValueError with the reason.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

INT_MAX = 2**31 - 1
LONG_MAX = 2**63 - 1
NO_WHOLE_NUMBER = "expected a whole number"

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


class Source(NamedTuple):
    """One place where a config has a value."""

    name: str
    value: str | None
    source: ConfigSource


class Described(NamedTuple):
    """One config in a DescribeConfigs response. The first of `synonyms` is in effect."""

    name: str
    value: str | None
    source: ConfigSource
    type: ConfigType
    documentation: str
    read_only: bool
    synonyms: tuple[Source, ...]


# --- checks ---------------------------------------------------------------------------------------------------


def any_text(value: str) -> str:
    """Accept every value."""
    return value


def boolean(value: str) -> str:
    """Accept `true` and `false` in any case."""
    word = value.lower()
    if word not in ("true", "false"):
        raise ValueError("expected true or false")
    return word


def whole(least: int, most: int) -> Check:
    """Accept whole numbers of a range."""

    def check(value: str) -> str:
        if not re.fullmatch(r"[+-]?\d{1,20}", value, re.ASCII):
            raise ValueError(NO_WHOLE_NUMBER)
        number = int(value)
        if not least <= number <= most:
            raise ValueError(f"the minimum is {least}" if number < least else f"the maximum is {most}")
        return str(number)

    return check


def integer(type_: ConfigType, least: int | None) -> Check:
    """Accept the numbers of a type, from `least` on."""
    most = INT_MAX if type_ is ConfigType.INT else LONG_MAX
    return whole(-most - 1 if least is None else least, most)


def address_limits(value: str) -> str:
    """Accept ADDRESS:NUMBER,… as in `10.0.0.7:500,::1:20`."""
    limits = []
    for each in filter(None, map(str.strip, value.split(","))):
        address, _, number = each.rpartition(":")
        try:
            limits.append(f"{ip_address(address.strip())}:{whole(0, INT_MAX)(number.strip())}")
        except ValueError:
            raise ValueError("expected ADDRESS:NUMBER,…, for example 10.0.0.7:500") from None
    return ",".join(limits)


def decimal(value: str) -> str:
    """Accept numbers with or without a fraction."""
    if not re.fullmatch(r"[+-]?(\d{1,309}\.?\d{0,30}|\.\d{1,30})([eE][+-]?\d{1,3})?", value, re.ASCII):
        raise ValueError("expected a number")
    return value


def ratio(value: str) -> str:
    """Accept numbers from 0 to 1."""
    try:
        number = float(value)
    except ValueError:
        number = -1.0
    if not 0 <= number <= 1:
        raise ValueError("expected a number from 0 to 1")
    return str(number)


def one_of(*words: str) -> Check:
    """Accept one of these words."""

    def check(value: str) -> str:
        if value not in words:
            raise ValueError(f"expected one of {', '.join(words)}")
        return value

    return check


def some_of(*words: str) -> Check:
    """Accept a comma-separated list of these words."""

    def check(value: str) -> str:
        parts = [part.strip() for part in value.split(",")] if value else []
        if len(set(parts)) < len(parts) or not set(parts) <= set(words):
            raise ValueError(f"expected a comma-separated list of {', '.join(words)}, each at most once")
        return ",".join(parts)

    return check
