"""`redbroker user` on a real server."""

import contextlib
import getpass
import io
import json
import os
import pty
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from redbroker.security.scram import Mechanism, ScramCredential, password_matches
from tests.support.command import REDBROKER, Result, as_json, command, failure
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]

PASSWORD = "canary-3f2a"


@pytest.fixture
def password_file(tmp_path: Path) -> str:
    """A file with the password, as Notepad writes it."""
    (tmp_path / "password").write_text(f"{PASSWORD}\r\n", "utf-8-sig")
    return str(tmp_path / "password")


def create(password_file: str, *words: str) -> Result:
    """Create the user alice."""
    return command("user", "create", "alice", "--password-file", password_file, *words)


def stored(storage: Server) -> dict[bytes, bytes]:
    """The users in Redis."""
    fields = storage.command("HGETALL", "rb-security:{meta}:users")
    return dict(zip(fields[::2], fields[1::2], strict=True)) if isinstance(fields, list) else fields


def test_a_user_from_its_creation_to_its_deletion(storage: Server, password_file: str) -> None:
    assert create(password_file).out == "created alice\n"
    users = stored(storage)
    assert sorted(users) == [b"1:alice", b"2:alice"]
    for mechanism in Mechanism:
        credential = ScramCredential.unpack(users[b"%d:alice" % mechanism])
        assert password_matches(mechanism, credential, PASSWORD)
        assert credential.iterations == 16_384, "the most that Apache Kafka allows"
    assert as_json("user", "list") == [{"user": "alice", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}]
    assert command("user", "delete", "alice", "--dry-run").out == "dry run: delete alice\n"
    assert as_json("user", "delete", "alice", "--dry-run") == {"dry_run": "delete alice"}
    assert "alice" in command("user", "list").out
    assert command("user", "delete", "alice", "--yes").out == "deleted alice\n"
    assert "no users yet" in command("user", "list").out
    assert "there is no user alice" in failure(2, "user", "delete", "alice", "--yes")


def test_an_existing_user_keeps_its_password_without_replace(storage: Server, password_file: str) -> None:
    assert create(password_file, "--replace").out == "created alice\n"
    before = stored(storage)
    assert create(password_file).code == 2
    assert stored(storage) == before
    replaced = create(password_file, "--replace", "--mechanism", "SCRAM-SHA-512")
    assert replaced.out == "replaced the password of alice, which can use only SCRAM-SHA-512 now\n"
    after = stored(storage)
    assert list(after) == [b"2:alice"], "the old password of the other mechanism is not valid any more"
    assert after[b"2:alice"] != before[b"2:alice"]


def test_a_name_can_have_the_prefix_of_principals(storage: Server, password_file: str) -> None:
    assert command("user", "create", "User:bob", "--password-file", password_file).out == "created bob\n"
    assert sorted(stored(storage)) == [b"1:bob", b"2:bob"]
    assert command("user", "delete", "User:bob", "--yes").out == "deleted bob\n"


@pytest.mark.parametrize("content", [b"", b"\n", b"a\nb", b"a\0b", b"\xff", b"x" * 5_000])
def test_a_wrong_password_file(storage: Server, tmp_path: Path, content: bytes) -> None:
    (tmp_path / "password").write_bytes(content)
    result = create(str(tmp_path / "password"))
    assert (result.code, result.err.count("\n")) == (2, 1)
    assert not stored(storage)


def test_the_password_from_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(PASSWORD.encode())))
    assert command("user", "create", "alice").code == 2, "without a terminal, the command must not wait"
    assert create("-").code == 0


def test_the_password_from_the_terminal(storage: Server) -> None:
    """The command asks twice, and the terminal does not show the password."""
    shown, code = typed(PASSWORD)
    assert (code, b"created alice" in shown) == (0, True)
    assert PASSWORD.encode() not in shown
    assert len(stored(storage)) == 2


def test_a_short_password_is_refused_in_the_terminal_and_reported_in_a_script(storage: Server, tmp_path: Path) -> None:
    """Scripts with a short password worked before there was a minimum."""
    shown, code = typed("7 chars")
    assert (code, b"fewer than 8 characters" in shown, stored(storage)) == (2, True, {})
    (tmp_path / "password").write_text("7 chars")
    result = create(str(tmp_path / "password"), "--format", "json")
    assert (result.code, result.json["user"]) == (0, "alice")
    assert "fewer than 8 characters" in result.err and "openssl rand" in result.err
    (tmp_path / "password").write_text("8 letter")
    assert not create(str(tmp_path / "password"), "--replace").err


def typed(password: str) -> tuple[bytes, int]:
    """Create the user alice with a password from a terminal. Returns what the terminal shows, and the exit code."""
    terminal, its_end = pty.openpty()
    process = subprocess.Popen(
        [*REDBROKER, "user", "create", "alice"],
        stdin=its_end,
        stdout=its_end,
        stderr=its_end,
        start_new_session=True,
    )
    os.close(its_end)
    shown = b""
    try:
        for question in (b"Password: ", b"Repeat for confirmation: "):
            while not shown.endswith(question):
                shown += os.read(terminal, 1_000)
            os.write(terminal, f"{password}\n".encode())
        code = process.wait(20)
        with contextlib.suppress(OSError):  # the end of the output
            while more := os.read(terminal, 1_000):  # a terminal may return one line at a time
                shown += more
        return shown, code
    finally:
        process.kill()
        process.wait()
        os.close(terminal)


def test_names_that_cannot_log_in_are_rejected(password_file: str) -> None:
    for name in ("", "a\nb", "x" * 300):
        assert command("user", "create", name, "--password-file", password_file).code == 2


def test_a_change_names_its_author_and_no_password(storage: Server, password_file: str) -> None:
    create(password_file)
    waiting = storage.command("LRANGE", "rb-security:{meta}:unlogged", "0", "-1")
    assert sorted(json.loads(each)[:4] for each in waiting) == [
        [f"{getpass.getuser()}@{socket.gethostname()}", "users", field, ""] for field in ("1:alice", "2:alice")
    ]


def test_a_password_of_a_later_mechanism_ends_with_the_others(storage: Server, password_file: str) -> None:
    """Otherwise a worker of the later version would still accept it."""
    for change in (("user", "delete", "alice", "--yes"), ("user", "create", "alice", "--replace")):
        create(password_file, "--replace")
        storage.command("HSET", "rb-security:{meta}:users", "3:alice", "later", "3:bob", "later")
        more = ("--password-file", password_file) if "create" in change else ()
        assert command(*change, *more).code == 0
        assert (b"3:alice" in stored(storage), b"3:bob" in stored(storage)) == (False, True)
