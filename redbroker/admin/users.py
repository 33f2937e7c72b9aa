"""The stored fields that change if a user gets a password, or is deleted."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from redbroker.base.errors import UsageError
from redbroker.security.scram import ITERATIONS_NEW, Mechanism, derive
from redbroker.security.users import Users, field_of, fields_of

PASSWORD_BYTES_MAX = 4_096


def check_password(password: str, nbytes: int) -> None:
    """Raise `UsageError` if clients cannot log in with this password. `nbytes` is the size of the input."""
    if not password or nbytes > PASSWORD_BYTES_MAX:
        raise UsageError(f"the password must have 1 to {PASSWORD_BYTES_MAX} bytes")
    if not password.isprintable():
        raise UsageError("the password must be one line without control characters")


def password_fields(name: str, password: str, mechanisms: Collection[Mechanism]) -> dict[str, str | None]:
    """Return the fields of a user with a new password. Add them to `removed_fields`, or the old one may stay valid."""
    return {
        field_of(each, name): derive(each, password, ITERATIONS_NEW).pack() if each in mechanisms else None
        for each in Mechanism
    }


def removed_fields(users: Users, names: Iterable[str]) -> dict[str, str | None]:
    """Return the fields that remove all passwords of these users."""
    return {field: None for name in names for field in fields_of(users, name)}
