"""Stored users."""

from unittest.mock import patch

import pytest

from redbroker.security.scram import Mechanism, ScramCredential, derive
from redbroker.security.users import find_credential, find_name_problem, make_user_field, unpack_users

SHA_256, SHA_512 = Mechanism


def test_users_are_found_by_mechanism_and_name() -> None:
    credential = derive(SHA_512, "pencil")
    users = {
        make_user_field(SHA_512, "a:b"): credential.pack().encode(),
        make_user_field(SHA_256, "new"): b"a newer format",
    }
    assert find_credential(users, SHA_512, "a:b") == credential
    assert find_credential(users, SHA_256, "a:b") is find_credential(users, SHA_256, "new") is None
    assert unpack_users(users) == {"a:b": {SHA_512: credential}, "new": {}}


def test_an_unknown_user_costs_the_same_work() -> None:
    users = {make_user_field(SHA_256, "alice"): derive(SHA_256, "pencil").pack().encode()}
    with patch.object(ScramCredential, "unpack", wraps=ScramCredential.unpack) as unpack:
        assert find_credential(users, SHA_256, "alice")
        assert find_credential(users, SHA_256, "bob") is None
    assert unpack.call_count == 2


@pytest.mark.parametrize(
    ("name", "valid"),
    [
        ("alice", True),
        ("Zoë, =1", True),
        ("", False),
        ("a\0b", False),
        ("a\n", False),
        ("x" * 256, False),
        ("*", False),
        ("ANONYMOUS", False),
    ],
)
def test_names(name: str, valid: bool) -> None:
    assert (find_name_problem(name) == "") is valid
