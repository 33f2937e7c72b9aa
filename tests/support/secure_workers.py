"""Workers with TLS, logins and ACLs: `secure_workers`. secure_servers.py describes their listeners and users."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import anyio

from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.logins import set_password
from tests.support.secure_servers import PASSWORDS, PROTOCOLS, SecureServers
from tests.support.servers import free_port
from tests.support.tokens import AUDIENCE, NAME, Issuer
from tests.support.worker_process import WorkerProcess


def create_users(storage_url: str, passwords: Mapping[str, str] = PASSWORDS) -> None:
    """Create users that can log in with PLAIN and SCRAM, or give them another password."""

    async def create() -> None:
        async with open_engine(Settings(storage_url=storage_url)) as engine:
            for user, password in passwords.items():
                await set_password(engine, user, password)

    anyio.run(create)


@contextmanager
def secure_workers(
    storage_url: str, authority: Authority, issuer: Issuer, workers: int = 2, **settings: str
) -> Iterator[SecureServers]:
    """Run workers that share a storage. `settings` are added to theirs. Without ACLs, each user may do everything."""
    create_users(storage_url)
    server = authority.issue("worker", "127.0.0.1", "localhost")
    ports = [{name: free_port() for name in PROTOCOLS} for _ in range(workers)]
    common = {
        "tls_cert_file": str(server.cert),
        "tls_key_file": str(server.key),
        "tls_client_ca_file": str(authority.ca),
        "sasl_secrets_without_tls": "true",
        "oauth_jwks_url": issuer.jwks_url,
        "oauth_issuer": NAME,
        "oauth_audience": AUDIENCE,
        "super_users": "admin",
        "allow_everyone_if_no_acl_found": "true",
        **settings,
    }
    processes = [WorkerProcess(storage_url, listeners=_listeners(each), **common) for each in ports]
    try:
        for process in processes:
            process.wait_ready()
        addresses = {name: ",".join(f"127.0.0.1:{each[name]}" for each in ports) for name in PROTOCOLS}
        yield SecureServers(authority, issuer, addresses)
    finally:
        for process in processes:
            process.stop()


def _listeners(ports: Mapping[str, int]) -> str:
    addresses = {name: f"{name}={PROTOCOLS[name]}://127.0.0.1:{port}" for name, port in ports.items()}
    addresses["mutual"] += ",client_auth=required"
    return " ".join(addresses.values())
