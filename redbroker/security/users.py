"""Users and their passwords, as Redis stores them: `<mechanism>:<name>` -> credential."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import islice

from redbroker.security.scram import Form, Mechanism, ScramCredential

NAME_CHARACTERS_MAX = 255
PASSWORD_CHARACTERS_MIN = 8
"""NIST SP 800-63B requires as many."""
FORMS_OF_USERS_MAX = 1_000
"""More would only cost time after each change."""
RESERVED = {"*": "all users", "ANONYMOUS": "clients without a login"}
ONLY_SUPER_USERS = "Only a super user may change a super user."

NOTHING = ScramCredential(bytes(32), 4_096, bytes(32), bytes(32)).pack().encode()

Users = Mapping[str, bytes]
"""The stored fields of all users."""


def field_of(mechanism: Mechanism, name: str) -> str:
    """Return the field of one credential."""
    return f"{mechanism.value}:{name}"


def find(users: Users, mechanism: Mechanism, name: str) -> ScramCredential | None:
    """Return a credential, or None if there is none. One that a newer version has stored may be unreadable.

    An unknown user costs the same work, so that the time of a response does not show which users exist.
    """
    packed = users.get(field_of(mechanism, name))
    try:
        credential = ScramCredential.unpack(NOTHING if packed is None else packed)
    except ValueError:
        return None
    return None if packed is None else credential


def fields_of(users: Users, name: str) -> list[str]:
    """Return the fields of all credentials of a user, also of mechanisms that only a newer version knows."""
    return [field for field in users if field.partition(":")[2] == name]


def users_of(users: Users) -> dict[str, dict[Mechanism, ScramCredential]]:
    """Return the credentials of all users, sorted by name."""
    found: dict[str, dict[Mechanism, ScramCredential]] = {}
    for name in sorted({field.partition(":")[2] for field in users}):
        credentials = {mechanism: find(users, mechanism, name) for mechanism in Mechanism}
        found[name] = {mechanism: each for mechanism, each in credentials.items() if each is not None}
    return found


class Forms:
    """Counts the forms of the existing credentials, because those of unknown users must look like them."""

    def __init__(self) -> None:
        self._users: Users = {}
        self._counts: dict[Mechanism | None, Counter[Form]] = {}

    def of(self, users: Users, mechanism: Mechanism | None = None) -> Mapping[Form, int]:
        """Return how many users have each form. Without `mechanism`, use the first one of each user, as PLAIN does."""
        if users is not self._users:
            self._users = users
            self._counts = {each: Counter() for each in (None, *Mechanism)}
            for field in islice(users, FORMS_OF_USERS_MAX):
                number, _, name = field.partition(":")
                kind = next((each for each in Mechanism if str(each.value) == number), None)
                credential = find(users, kind, name) if kind else None
                if kind and credential:
                    form = Form.of(kind, credential)
                    self._counts[kind][form] += 1
                    self._counts[None][form] += first_mechanism(users, name) is kind
        return +self._counts.get(mechanism, Counter()) or {Form(mechanism or Mechanism.SCRAM_SHA_256): 1}


def first_mechanism(users: Users, name: str) -> Mechanism | None:
    """Return the mechanism whose credential checks the password of a user, or None for an unknown user."""
    return next((each for each in Mechanism if field_of(each, name) in users), None)


def is_protected(name: str, principal: str, super_users: Collection[str]) -> bool:
    """Return True if the principal may not change this user, whatever its ACLs are."""
    return f"User:{name}" in super_users and principal not in super_users


def name_problem(name: str) -> str:
    """Return why a new user cannot have this name, or an empty string."""
    if not name:
        return "The user name is empty."
    if len(name) > NAME_CHARACTERS_MAX:
        return f"The user name has more than {NAME_CHARACTERS_MAX} characters."
    if name in RESERVED:
        return f"In ACLs, {name} means {RESERVED[name]}, so no user can have this name."
    return "" if name.isprintable() else "The user name contains a control character."


def password_problem(password: str) -> str:
    """Return why a new password is too weak, or an empty string."""
    if len(password) >= PASSWORD_CHARACTERS_MIN:
        return ""
    return (
        f"the password has fewer than {PASSWORD_CHARACTERS_MIN} characters, so others can guess it;"
        " fix: create one with `openssl rand -hex 16`"
    )
