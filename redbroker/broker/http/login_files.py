"""The files with the users and tokens of the HTTP port: their formats, and reading them again when they change."""

import hashlib
import logging
import re
from collections.abc import Callable
from pathlib import Path

import bcrypt

from redbroker.base.files import FileChanges
from redbroker.base.text_files import NotUtf8Error, decode_text
from redbroker.settings.config import SettingsError
from redbroker.settings.secret_files import format_path_unless_secret

log = logging.getLogger(__name__)

FILE_BYTES_MAX = 1 << 20
TOKEN_CHARACTERS_MIN = 16
BCRYPT_COST_MAX = 14
"""A check takes about a second then. Each step doubles the time."""
PASSWORD_BYTES_MAX = 72
"""bcrypt ignores what follows, and `htpasswd -B` too."""
BCRYPT_HASH = re.compile(rb"\$2[aby]\$(?P<cost>\d\d)\$[./A-Za-z0-9]{53}")
AROUND_TOKEN = re.compile(rb"(?i)^(authorization:)?\s*bearer\s+|(?<!\s)\s+#.*")
"""`Authorization: Bearer` or `Bearer` before a token, and a comment behind it."""
SPACES_AND_QUOTES = b" \t'\""


def parse_password_hashes(content: bytes) -> dict[bytes, bytes]:
    """Return the bcrypt hashes by user, from lines `user:hash`.

    Raises ValueError with the number of a wrong line, or if there is no user.
    """
    hashes = {}
    for line_number, line in _split_lines(content):
        user, _, password_hash = line.partition(b":")
        user = user.strip(SPACES_AND_QUOTES)
        password_hash = password_hash.strip(SPACES_AND_QUOTES)
        match = BCRYPT_HASH.fullmatch(password_hash)
        if not user or match is None:
            raise ValueError(f"line {line_number} is not `user:bcrypt-hash`; fix: write it with `htpasswd -B`.")
        if not 4 <= int(match["cost"]) <= BCRYPT_COST_MAX:
            raise ValueError(f"the bcrypt cost in line {line_number} is not between 4 and {BCRYPT_COST_MAX}.")
        hashes[user] = password_hash
    if not hashes:
        raise ValueError("it contains no user; fix: add one with `htpasswd -B`.")
    return hashes


def verify_password(hashes: dict[bytes, bytes], user: bytes, password: bytes) -> bool:
    """Return True if the user has this password.

    For an unknown user, the hash of another user is checked, so that the time does not show which users exist.
    """
    password_hash = hashes.get(user)
    decoy_hash = list(hashes.values())[hash(user) % len(hashes)]
    is_match = bcrypt.checkpw(password[:PASSWORD_BYTES_MAX], password_hash or decoy_hash)
    return is_match and password_hash is not None


def parse_token_digests(content: bytes) -> list[bytes]:
    """Return the SHA-256 digests that count as valid tokens, from a file with one token per line.

    A line may also have quotes, the prefix `Bearer` or a comment around its token. A client that reads the same file
    may send the line as it is. So each line has two digests: of the bare token, and of the whole line.

    Raises ValueError if a token is too short, or if there is none.
    """
    digests = []
    for line_number, line in _split_lines(content):
        token = AROUND_TOKEN.sub(b"", line).strip(b"'\"")
        if len(token) < TOKEN_CHARACTERS_MIN:
            raise ValueError(
                f"the token in line {line_number} has fewer than {TOKEN_CHARACTERS_MIN} characters;"
                " fix: create one with `openssl rand -hex 32`."
            )
        digests.append(hashlib.sha256(token).digest())
        digests.append(hashlib.sha256(line).digest())
    if not digests:
        raise ValueError("it contains no token; fix: create one with `openssl rand -hex 32`.")
    return digests


def _split_lines(content: bytes) -> list[tuple[int, bytes]]:
    """Return the stripped lines with their numbers, without empty lines and comments. Raises `NotUtf8Error`."""
    utf8 = decode_text(content).encode()  # requests have their credentials as bytes
    lines = [line.strip() for line in utf8.splitlines()]
    return [(line_number, line) for line_number, line in enumerate(lines, 1) if line and not line.startswith(b"#")]


class WatchedFile[T]:
    """The parsed content of the file of a setting, which is read again when it changes.

    `parse` raises ValueError for wrong content. The constructor raises `SettingsError` if the file cannot be used.
    """

    def __init__(self, path: Path, setting: str, parse: Callable[[bytes], T]) -> None:
        self._path = path
        self._setting = setting
        self._parse = parse
        self._changes = FileChanges(path)
        self._content: T | None = self._read()

    def load_current(self) -> T | None:
        """Return the parsed content, after reading the file again if it has changed.

        While the file is missing or wrong, return None. The log has the reason.
        """
        if self._changes.detect_change():
            self._content = None
            try:
                self._content = self._read()
                log.info("%s has changed and was read again.", self._setting)
            except SettingsError as error:
                log.error("Its logins fail now: %s", error)
        return self._content

    def _read(self) -> T:
        """Read and parse the file. Raises `SettingsError` if it is missing or wrong."""
        try:
            with self._path.open("rb") as file:
                return self._parse(file.read(FILE_BYTES_MAX))
        except OSError as error:
            reason = f"it cannot be read: {error.strerror}."
        except NotUtf8Error as error:
            reason = f"it is {error}."
        except ValueError as error:
            reason = str(error)
        file_name = format_path_unless_secret(self._setting, self._path)  # empty if the path looks like a secret
        setting = f"{self._setting} = {file_name!r}" if file_name else self._setting
        raise SettingsError(f"{setting} is wrong: {reason}")


def watch_file[T](path: Path | None, setting: str, parse: Callable[[bytes], T]) -> WatchedFile[T] | None:
    """Read the file of a setting, and return it as a `WatchedFile`. Return None if the setting is unset."""
    return None if path is None else WatchedFile(path, setting, parse)
