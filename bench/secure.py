"""Runs workers that differ only in their security, to compare the same clients.

All use one Redis server, each with its own key prefix, so they share no topics.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.clients.secure import client_context
from bench.contenders import REDBROKER, Running
from bench.frames import api_versions_request
from bench.servers import Server, free_port
from redbroker.engine import Engine
from redbroker.security.acls import AclBinding, Operation, PatternType, Permission, ResourceType
from redbroker.security.quotas import CONSUMER_BYTES, PRODUCER_BYTES, QuotaEntity, pack_quotas
from redbroker.security.scram import Mechanism, derive
from redbroker.security.users import field_of
from redbroker.settings.config import Settings

TOPICS, USER, PASSWORD = "secure", "bench", "benchmark"
QUOTAS = {(QuotaEntity(user=USER), key): 1e12 for key in (PRODUCER_BYTES, CONSUMER_BYTES)}
"""No client reaches them."""


class Guard(NamedTuple):
    """The security of a worker. With `acls`, its clients log in and have a quota, and there are this many ACLs."""

    protocol: str
    acls: int = 0


PLAINTEXT, TLS, SECURE, MANY_ACLS = Guard("PLAINTEXT"), Guard("SSL"), Guard("SASL_SSL", 10), Guard("SASL_SSL", 10_000)


class Guarded(NamedTuple):
    """A running worker, and the settings that a client of confluent-kafka needs."""

    running: Running
    client: dict[str, str]


@contextlib.contextmanager
def guarded(guard: Guard, storage: Running) -> Iterator[Guarded]:
    """Run a worker."""
    port, prefix, client = free_port(), f"{guard.protocol}-{guard.acls}", {"security.protocol": guard.protocol}
    if guard.acls:
        client |= {"sasl.mechanism": "SCRAM-SHA-512", "sasl.username": USER, "sasl.password": PASSWORD}
        uvloop.run(prepare(Settings.load(storage_url=storage.storage_url, key_prefix=prefix), guard.acls))
    with tempfile.TemporaryDirectory() as folder:
        environment = {"REDBROKER_KEY_PREFIX": prefix}
        if tls := "SSL" in guard.protocol:
            client["ssl.ca.location"] = environment["REDBROKER_TLS_CERT_FILE"] = certificate(Path(folder))
        listener = f"bench={guard.protocol.lower()}://127.0.0.1:{port}"
        server = Server([*REDBROKER, "worker", "--storage", storage.storage_url, "--listener", listener], environment)
        try:
            seconds = server.wait_until(port, partial(responds, tls))
            pids = {**storage.pids, "broker": server.pid}
            yield Guarded(Running(f"127.0.0.1:{port}", storage.storage_url, pids, seconds), client)
        finally:
            server.close()


async def prepare(settings: Settings, acls: int) -> None:
    """Create the user, its quotas, and its ACLs. One of them allows what the benchmarks do."""
    names = [TOPICS, *(f"other-{number}-" for number in range(acls - 1))]
    principal, kind = f"User:{USER}", ResourceType.TOPIC
    bindings = [
        AclBinding(kind, PatternType.PREFIXED, name, principal, "*", Operation.ALL, Permission.ALLOW) for name in names
    ]
    mechanism = Mechanism.SCRAM_SHA_512
    async with Engine.open(settings) as engine:
        await engine.security.change(
            users={field_of(mechanism, USER): derive(mechanism, PASSWORD).pack()},
            acls={binding.pack(): "" for binding in bindings},
            quotas=pack_quotas(QUOTAS),
        )


def certificate(folder: Path) -> str:
    """Create a certificate for 127.0.0.1. Returns the path of a file with it and its key."""
    file = folder / "tls.pem"
    kind = ["-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=bench"]
    names = ["-addext", "subjectAltName=IP:127.0.0.1"]
    made = subprocess.run(["openssl", "req", *kind, *names, "-keyout", file], check=True, capture_output=True)
    with file.open("ab") as both:
        both.write(made.stdout)
    return str(file)


def responds(tls: bool, port: int, timeout_seconds: float) -> bool:
    """Whether the worker at `port` responds to an ApiVersions request."""
    try:
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout_seconds))
            if tls:
                connection = stack.enter_context(client_context().wrap_socket(connection))
            connection.sendall(api_versions_request())
            return len(connection.recv(4)) == 4
    except OSError:
        return False
