"""The error of a server is shown without the password that it repeats."""

import pytest

from redbroker.base.echoes import hide_password


@pytest.mark.parametrize(
    ("message", "password", "shown"),
    [
        ("ERR bad login 'Zq7#xK9'", "Zq7#xK9", "ERR bad login ***"),
        ("ERR bad login zq7#x...", "Zq7#xK9", "ERR bad login ***"),
        ("ERR bad login a%40bcdef", "a@bcdef", "ERR bad login ***"),
        ("ERR not one two", "one two", "ERR not *** ***"),
        ("ERR invalid password", "wrong-password", "ERR invalid password"),
        ("ERR invalid password", "password", "ERR invalid ***"),
        ("ERR invalid password", "", "ERR invalid password"),
    ],
)
def test_words_with_a_piece_of_the_password_are_hidden(message: str, password: str, shown: str) -> None:
    assert hide_password(message, password) == shown
