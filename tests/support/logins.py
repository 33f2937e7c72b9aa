"""A worker with a listener that requires a login, and raw clients that log in to it."""

import base64
import contextlib
import hashlib
import hmac
import itertools
import uuid
from collections.abc import AsyncIterator
from typing import Any

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.api import Api, sasl_authenticate, sasl_handshake
from redbroker.broker.server import Server
from redbroker.engine import Engine
from redbroker.security.scram import ITERATIONS_MIN, Mechanism, derive, from_salted_password
from redbroker.security.users import make_user_field
from redbroker.settings.config import Settings
from tests.support.kafka_port import serving
from tests.support.raw import Client, connected, framed
from tests.support.worker import request_frame, response_of

PASSWORD = "canary-3f2a"


@contextlib.asynccontextmanager
async def login_required(storage_url: str, **settings: Any) -> AsyncIterator[Server]:
    """Run a worker that knows the user alice. It offers all mechanisms without TLS."""
    options = {"sasl_secrets_without_tls": True, "listeners": ("main=sasl_plaintext://127.0.0.1:0",), **settings}
    given = Settings(storage_url=storage_url, key_prefix=f"t{uuid.uuid4().hex[:12]}", **options)
    async with open_engine(given) as engine:
        await set_password(engine, "alice", PASSWORD)
        async with serving(engine, given) as server:
            yield server


async def set_password(
    engine: Engine, name: str, password: str | None, *mechanisms: Mechanism, iterations: int = ITERATIONS_MIN
) -> None:
    """Create or change a user, or delete it if the password is None."""
    fields = {
        make_user_field(mechanism, name): None if password is None else derive(mechanism, password, iterations).pack()
        for mechanism in mechanisms or Mechanism
    }
    await engine.security.change(users=fields)


class LoginClient:
    """A connection that sends requests one by one."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._correlation_ids = itertools.count(1)

    def send(self, api: Api, version: int, **fields: Any) -> None:
        """Send a request."""
        self.client.send(framed(request_frame(api, version, next(self._correlation_ids), **fields)))

    async def ask(self, api: Api, version: int | None = None, **fields: Any) -> Any:
        """Return the response to a request. Raise IncompleteReadError if the worker closes the connection instead."""
        version = api.high if version is None else version
        self.send(api, version, **fields)
        return await self.response(api, version)

    async def response(self, api: Api, version: int | None = None) -> Any:
        """Return the next response."""
        _, body = await self.client.response()
        return response_of(api, api.high if version is None else version, body)

    async def begin(self, mechanism: str) -> Any:
        """Return the response to a handshake."""
        return await self.ask(sasl_handshake.API, mechanism=mechanism)

    async def message(self, data: bytes, version: int | None = None) -> Any:
        """Return the response to a message of a mechanism."""
        return await self.ask(sasl_authenticate.API, version, auth_bytes=data)

    async def plain(self, name: str = "alice", password: str = PASSWORD) -> Any:
        """Log in with PLAIN, and return the last response."""
        assert (await self.begin("PLAIN")).error_code == 0
        return await self.message(f"\0{name}\0{password}".encode())

    async def scram(self, name: str = "alice", password: str = PASSWORD) -> Any:
        """Log in with SCRAM-SHA-256, and return the last response."""
        assert (await self.begin("SCRAM-SHA-256")).error_code == 0
        first = await self.message(f"n,,n={name},r=abc".encode())
        return await self.message(scram_final(first.auth_bytes, name, password))


@contextlib.asynccontextmanager
async def login_client(server: Server) -> AsyncIterator[LoginClient]:
    """Connect to the worker."""
    async with connected(server) as client:
        yield LoginClient(client)


def scram_final(first: bytes, name: str, password: str, *, header: str = "biws", repeat: str = "") -> bytes:
    """Return the second message of a client that sent `n,,n=<name>,r=abc` and received `first`."""
    fields = dict(part.split("=", 1) for part in bytes(first).decode().split(","))
    salt = base64.b64decode(fields["s"])
    iterations = int(fields["i"])
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, iterations)
    stored_key = from_salted_password(Mechanism.SCRAM_SHA_256, salted, iterations, salt).stored_key
    unsigned = f"c={header},r={repeat}{fields['r']}"
    signature = hmac.digest(stored_key, f"n={name},r=abc,{bytes(first).decode()},{unsigned}".encode(), "sha256")
    client_key = hmac.digest(salted, b"Client Key", "sha256")
    proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
    return f"{unsigned},p={base64.b64encode(proof).decode()}".encode()
