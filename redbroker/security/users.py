"""Users and their passwords, as Redis stores them: `<mechanism>:<name>` -> credential."""

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import islice

from redbroker.security.scram import CredentialForm, Mechanism, ScramCredential

NAME_CHARACTERS_MAX = 255
PASSWORD_CHARACTERS_MIN = 8
"""NIST SP 800-63B requires as many."""
COUNTED_CREDENTIALS_MAX = 1_000
"""`FormCounter` looks at so many credentials. More would only cost time after each change."""
RESERVED = {"*": "all users", "ANONYMOUS": "clients without a login"}
ONLY_SUPER_USERS = "Only a super user may change a super user."

DUMMY_CREDENTIAL = ScramCredential(bytes(32), 4_096, bytes(32), bytes(32)).pack().encode()
"""What `find_credential` unpacks for an unknown user, so that it takes as long as for an existing one."""

Users = Mapping[str, bytes]
"""The stored fields of all users."""


def make_user_field(mechanism: Mechanism, name: str) -> str:
    """Return the name of the field in Redis that has the credential of this user for this mechanism."""
    return f"{mechanism.value}:{name}"


def find_credential(users: Users, mechanism: Mechanism, name: str) -> ScramCredential | None:
    """Return the credential of a user, or None if there is none, or only an unreadable one of a newer version.

    For an unknown user, a dummy credential is unpacked and discarded. That takes the same time as for an existing user,
    so the time of a response does not show which users exist.
    """
    packed = users.get(make_user_field(mechanism, name))
    try:
        credential = ScramCredential.unpack(DUMMY_CREDENTIAL if packed is None else packed)
    except ValueError:
        return None
    return None if packed is None else credential


def list_user_fields(users: Users, name: str) -> list[str]:
    """Return the fields of all credentials of a user, also of mechanisms that only a newer version knows."""
    return [field for field in users if field.partition(":")[2] == name]


def unpack_users(users: Users) -> dict[str, dict[Mechanism, ScramCredential]]:
    """Return the readable credentials of all users, by user name and mechanism. The names are sorted."""
    credentials_by_name: dict[str, dict[Mechanism, ScramCredential]] = {}
    names = {field.partition(":")[2] for field in users}
    for name in sorted(names):
        credentials_by_name[name] = {}
        for mechanism in Mechanism:
            if credential := find_credential(users, mechanism, name):
                credentials_by_name[name][mechanism] = credential
    return credentials_by_name


class FormCounter:
    """Counts how many stored credentials have each form: mechanism, iterations, and length and kind of salt.

    An unknown user gets a decoy credential at the login. It must have the form of real ones, or clients could find out
    which users exist.
    """

    def __init__(self) -> None:
        self._counted_users: Users = {}
        self._counts: dict[Mechanism | None, Counter[CredentialForm]] = {}  # None: the first mechanism of each user

    def count(self, users: Users, mechanism: Mechanism | None = None) -> Mapping[CredentialForm, int]:
        """Return how many users have each form of credential (mechanism, iterations, and kind of salt).

        With `mechanism`, count the credentials for it. Without, count only the first credential of each user, against
        which PLAIN checks passwords. If there is no credential to count, return the default form with the count 1. The
        counts are cached until `users` is another object.
        """
        if users is not self._counted_users:
            self._recount(users)
        if counts := self._counts.get(mechanism):
            return counts.copy()
        return {CredentialForm(mechanism or Mechanism.SCRAM_SHA_256): 1}

    def _recount(self, users: Users) -> None:
        """Count anew how many of these users have each form of credential (mechanism, iterations, and kind of salt).

        The counts are kept by mechanism. Under the key None, only the first credential of each user is counted.
        Credentials that only a newer version can read are skipped.
        """
        self._counted_users = users
        self._counts = {mechanism: Counter() for mechanism in (None, *Mechanism)}
        mechanisms_by_number = {str(mechanism.value): mechanism for mechanism in Mechanism}
        for field in islice(users, COUNTED_CREDENTIALS_MAX):
            mechanism_number, _, name = field.partition(":")
            mechanism = mechanisms_by_number.get(mechanism_number)
            if mechanism is None:
                continue
            credential = find_credential(users, mechanism, name)
            if credential is None:
                continue
            form = CredentialForm.from_credential(mechanism, credential)
            self._counts[mechanism][form] += 1
            if find_first_mechanism(users, name) is mechanism:
                self._counts[None][form] += 1


def find_first_mechanism(users: Users, name: str) -> Mechanism | None:
    """Return the first mechanism for which the user has a credential, or None for an unknown user.

    That credential checks the password if the client sends the password itself, as with PLAIN.
    """
    for mechanism in Mechanism:
        if make_user_field(mechanism, name) in users:
            return mechanism
    return None


def is_protected(name: str, principal: str, super_users: Collection[str]) -> bool:
    """Return True if `principal` must not change the user `name`, whatever its ACLs allow.

    That is the case if the user is a super user and `principal` is not.
    """
    return f"User:{name}" in super_users and principal not in super_users


def find_name_problem(name: str) -> str:
    """Return why a new user cannot have this name, or an empty string."""
    if not name:
        return "The user name is empty."
    if len(name) > NAME_CHARACTERS_MAX:
        return f"The user name has more than {NAME_CHARACTERS_MAX} characters."
    if name in RESERVED:
        return f"In ACLs, {name} means {RESERVED[name]}, so no user can have this name."
    if not name.isprintable():
        return "The user name contains a control character."
    return ""


def find_password_problem(password: str) -> str:
    """Return why a new password is too weak, or an empty string."""
    if len(password) >= PASSWORD_CHARACTERS_MIN:
        return ""
    return (
        f"the password has fewer than {PASSWORD_CHARACTERS_MIN} characters, so others can guess it;"
        " fix: create one with `openssl rand -hex 16`"
    )
