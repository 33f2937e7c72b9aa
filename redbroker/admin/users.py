"""The stored fields that change if a user gets a password, or is deleted."""

from collections.abc import Collection, Iterable

from redbroker.base.errors import UsageError
from redbroker.security.scram import ITERATIONS_NEW, Mechanism, derive
from redbroker.security.users import Users, list_user_fields, make_user_field

PASSWORD_BYTES_MAX = 4_096


def check_password(password: str, nbytes: int) -> None:
    """Raise `UsageError` if clients could not log in with this password. `nbytes` is its size before decoding."""
    if not password or nbytes > PASSWORD_BYTES_MAX:
        raise UsageError(f"the password must have 1 to {PASSWORD_BYTES_MAX} bytes")
    if not password.isprintable():
        raise UsageError("the password must be one line without control characters")


def build_password_fields(name: str, password: str, mechanisms: Collection[Mechanism]) -> dict[str, str | None]:
    """Return the fields of the users' hash in Redis that give a user this password for these SCRAM mechanisms.

    The fields of the other mechanisms have the value None, which removes them. Store `build_removal_fields(…) |
    build_password_fields(…)`: the user can have further fields, with which the old password would stay valid.
    """
    fields: dict[str, str | None] = {}
    for mechanism in Mechanism:
        field = make_user_field(mechanism, name)
        fields[field] = derive(mechanism, password, ITERATIONS_NEW).pack() if mechanism in mechanisms else None
    return fields


def build_removal_fields(users: Users, names: Iterable[str]) -> dict[str, str | None]:
    """Return each stored field with a password of these users, with the value None, which removes it."""
    return {field: None for name in names for field in list_user_fields(users, name)}
