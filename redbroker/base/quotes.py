"""Removes the quotes around a value that no shell has removed.

`docker run --env-file` and `kubectl create secret --from-env-file` pass them on as a part of the value. A `key_prefix`
or a folder with quotes would be valid, and would silently name other data.
"""

import re

QUOTES = ('""', "''", "“”", "„“", "””", "‘’", "’’", "«»")


def strip_quotes(value: str) -> str:
    """Return `a` for `"a"` and `'a'`, also with the quotes of word processors."""
    is_quoted = len(value) >= 2 and (value[0] + value[-1]) in QUOTES  # pairs of opening and closing quote
    return value[1:-1] if is_quoted else value


def clean_env_value(value: str) -> str:
    """Remove the quotes, comment and line end from a variable's value: some programs pass them on from `.env` files."""
    value = value.strip()
    unquoted = strip_quotes(value)
    if unquoted != value:
        return unquoted
    # The password in a URL can contain " # ", so a comment begins only after the last @.
    login, at_sign, rest = value.rpartition("@")
    uncommented = re.split(r"\s#\s", rest)[0].rstrip()
    return strip_quotes(login + at_sign + uncommented)
