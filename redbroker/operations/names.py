"""Names of users, groups and client ids, as people type them.

Messages name the input that is wrong. A `Label` turns its name into that of a flag, or of a field of a form.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from redbroker.base.errors import UsageError
from redbroker.base.logs import printable
from redbroker.base.text_files import without_quotes

Label = Callable[[str], str]


def as_flag(name: str) -> str:
    """The `Label` of commands: `topic` -> `--topic`."""
    return f"--{name}"


def user_name(text: str) -> str:
    """Return the name of a user. `User:alice` and `alice` are the same."""
    return re.sub("^user:", "", text, flags=re.IGNORECASE)


def principal_of(user: str) -> str:
    """Return the principal of a user. `User:alice` and `alice` are the same."""
    return f"User:{user_name(user)}"


def doubt_about(name: str, flag: str, *, commas: bool = False) -> str:
    """Raise `UsageError` for `a,b` and `a*b`: they would be stored as one name that nothing has.

    The subjects of certificates may contain both, as in `CN=*.example.com,O=Acme`. With `commas`, return a warning for
    `a,b`, because Kafka's clients can have such a name. For other names, return an empty text.
    """
    check_plain(name, flag)
    if "=" in name or not ("*" in name or "," in name):
        return ""
    if "*" in name or not commas:
        raise UsageError(f"{flag} takes one name, not {name!r}; fix: name each one separately")
    return f"{flag} {printable(name)} is one name with a comma; if you mean several, name each one separately"


def check_typed(name: str, flag: str, *, user: bool = False) -> None:
    """Raise `UsageError` for a name that people could not read or type again. `user`: it is from `user_name`."""
    if re.search(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]", name):
        raise UsageError(f"{flag} takes a name without control characters, not {name!r}; fix: type it again")
    if user and user_name(name) != name:
        raise UsageError(f"{flag} has User: twice, so it could be taken for another user; fix: write it once")


def check_plain(name: str, flag: str) -> None:
    """Raise `UsageError` for `'ann'` and `ann ` with a line end or space: others would not have this name."""
    if name != (plain := without_quotes(name.strip()).strip()):
        raise UsageError(f"{flag} takes a name without quotes or spaces around it, not {name!r}; fix: {plain}")
