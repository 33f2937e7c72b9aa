"""A client that is slow, wrong or one of too many does not disturb the others."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from redbroker.engine.redis.target import Access
from redbroker.engine.redis.tls import StorageTls
from redbroker.features.quorum import voter_port
from redbroker.features.quorum.port_access import PortAccess
from redbroker.features.quorum.voter_port import CommandError, VoterPort
from redbroker.settings.config import Settings
from tests.support.background import running
from tests.support.certificates import Authority

NO_LOGIN = Access()


async def echo(name: str, arguments: list[bytes]) -> Any:
    if name == "FAIL":
        raise CommandError("ERR two\r\nlines")
    return [name, len(arguments), *arguments]


@asynccontextmanager
async def a_port(access: Access = NO_LOGIN, *files: Path) -> AsyncIterator[int]:
    """A port that replies with what it has received."""
    server = VoterPort(PortAccess(access, *files), echo)
    _, port = server.listen("127.0.0.1", 0)
    async with running(server.accept):
        yield port


async def connect(port: int, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", port, **options)


async def exchange(port: int, sent: bytes, **options: Any) -> bytes:
    """Send bytes, and return all that is received until the port closes the connection."""
    reader, writer = await connect(port, **options)
    writer.write(sent)
    async with asyncio.timeout(3):
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""
        finally:
            writer.close()


PING = b"*1\r\n$4\r\nping\r\n"
PONG = b"*2\r\n$4\r\nPING\r\n:0\r\n"


@pytest.mark.parametrize(
    "sent",
    [
        b"PING\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"*0\r\n",
        b"*-1\r\n",
        b"*9\r\n",
        b"*" + b"9" * 5_000 + b"\r\n",
        b"*1\r\n$99999999999\r\n",
        b"*1\r\n$-5\r\n",
        b"*1\r\n+PING\r\n",
        b"*" + b"0" * 100_000,
        b"\x16\x03\x01" * 5_000,
        b"*1\r\n$1048577\r\n",
    ],
)
async def test_what_is_no_command_closes_only_its_connection(sent: bytes) -> None:
    async with a_port() as port:
        assert await exchange(port, PING + sent) in (PONG, b"")
        reader, writer = await connect(port)
        writer.write(PING * 2 + b"*1\r\n$4\r\nFAIL\r\n")
        assert await reader.readexactly(2 * len(PONG)) == 2 * PONG
        assert await reader.readline() == b"-ERR two lines\r\n"
        writer.close()


async def test_slow_clients_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voter_port, "LOGIN_S", 0.1)
    async with a_port() as port:
        assert await exchange(port, PING + b"*2\r\n$4\r\nST") == PONG
    async with a_port(Access(password="secret")) as port:
        assert await exchange(port, b"") == b""


async def test_a_client_that_has_logged_in_may_be_idle_for_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voter_port, "LOGIN_S", 0.1)
    monkeypatch.setattr(voter_port, "IDLE_S", 0.5)
    async with a_port() as port:
        began_s = time.monotonic()
        assert await exchange(port, PING) == PONG
        assert time.monotonic() - began_s >= 0.5


async def test_of_too_many_connections_the_idle_ones_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voter_port, "CONNECTIONS_MAX", 5)
    async with a_port() as port:
        reader, writer = await connect(port)
        idle = []
        for _ in range(20):
            writer.write(PING)
            assert await reader.readexactly(len(PONG)) == PONG, "the leader of the voters stays connected"
            idle.append(await connect(port))
        assert await idle[0][0].read() == b""
        for _, each in (*idle, (reader, writer)):
            each.close()


async def test_a_changed_password_needs_no_restart(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "password"
    file.write_text("first\n")

    def login(password: str) -> bytes:
        return (
            b"*3\r\n$4\r\nAUTH\r\n$7\r\ndefault\r\n$%d\r\n%b\r\n" % (len(password), password.encode())
            + PING
            + b"*0\r\n"
        )

    async with a_port(Access(password_file=file)) as port:
        assert await exchange(port, PING + b"*1\r\n$1025\r\n") == b"-NOAUTH this voter needs a password\r\n"
        assert await exchange(port, login("first")) == b"$2\r\nOK\r\n" + PONG
        file.write_text("second")
        assert (await exchange(port, login("first"))).startswith(b"-WRONGPASS")
        assert await exchange(port, login("second")) == b"$2\r\nOK\r\n" + PONG
        file.unlink()
        assert await exchange(port, login("second")) == b"$2\r\nOK\r\n" + PONG
        assert "The last password and certificate stay in use" in caplog.text


async def test_a_changed_certificate_needs_no_restart(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    files = authority.issue("voter", "127.0.0.1")
    context = ssl.create_default_context(cafile=authority.ca)
    access = Access(tls=StorageTls(Settings()))
    async with a_port(access, files.cert, files.key) as port:

        async def serial() -> Any:
            _, writer = await connect(port, ssl=context)
            certificate = writer.get_extra_info("ssl_object").getpeercert()
            writer.close()
            return certificate["serialNumber"]

        first = await serial()
        authority.issue("voter", "127.0.0.1")
        assert await serial() != first
        assert await exchange(port, PING + b"*0\r\n", ssl=context) == PONG
        assert await exchange(port, PING) == b"", "no plain text"
