"""Names of users, groups and client ids, as people type them.

Messages name the input that is wrong. A `Label` turns its name into that of a flag, or of a field of a form.
"""

import re
from collections.abc import Callable

from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.base.text_files import strip_quotes

Label = Callable[[str], str]
"""Turns the name of an input, such as `topic`, into what a message calls it: a flag, or a field of a form."""


def format_as_flag(name: str) -> str:
    """Return `--topic` for `topic`. This is the `Label` of commands."""
    return f"--{name}"


def parse_user_name(string: str) -> str:
    """Return `alice` for both `alice` and `User:alice`."""
    return re.sub("^user:", "", string, flags=re.IGNORECASE)


def format_principal(user: str) -> str:
    """Return `User:alice` for both `alice` and `User:alice`."""
    return f"User:{parse_user_name(user)}"


def check_single_name(name: str, flag: str, *, allow_commas: bool = False) -> str:
    """Raise `UsageError` for `a,b` and `a*b`: they look like several names, but would be stored as one.

    With `allow_commas`, return a warning for `a,b` instead, because Kafka's clients can have such a name. Otherwise
    return an empty string. The subjects of certificates, such as `CN=*.example.com,O=Acme`, may contain both
    characters. Quotes or spaces around the name always raise.
    """
    check_unquoted(name, flag)
    is_certificate_subject = "=" in name
    if is_certificate_subject or ("*" not in name and "," not in name):
        return ""
    if "*" in name or not allow_commas:
        raise UsageError(f"{flag} takes one name, not {name!r}; fix: name each one separately")
    return f"{flag} {escape_controls(name)} is one name with a comma; if you mean several, name each one separately"


def check_typable(name: str, flag: str, *, user: bool = False) -> None:
    """Raise `UsageError` for a name with control characters, which people could not read or type again.

    `user` says that the name comes from `parse_user_name`. Then it must not still begin with `User:`.
    """
    if re.search(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]", name):
        raise UsageError(f"{flag} takes a name without control characters, not {name!r}; fix: type it again")
    if user and parse_user_name(name) != name:
        raise UsageError(f"{flag} has User: twice, so it could be taken for another user; fix: write it once")


def check_unquoted(name: str, flag: str) -> None:
    """Raise `UsageError` for a name with quotes, spaces or a line end around it: no client would have this name."""
    bare_name = strip_quotes(name.strip()).strip()
    if name != bare_name:
        raise UsageError(f"{flag} takes a name without quotes or spaces around it, not {name!r}; fix: {bare_name}")
