"""Errors are shown without the passwords that a server repeats, or that a URL has."""

import pytest

from redbroker.base.secret import format_origin, hide_password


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


@pytest.mark.parametrize(
    ("url", "origin"),
    [
        ("https://registry:8081/contexts/.shop", "https://registry:8081"),
        ("http://key:top/secret@[::1]:9000", "http://[::1]:9000"),
        ("https://key:secret", "…"),
        ("https://host?token=secret", "…"),
        ("https://host?token=top@secret", "…"),
    ],
)
def test_only_the_origin_of_a_url_is_shown(url: str, origin: str) -> None:
    assert format_origin(url) == origin
