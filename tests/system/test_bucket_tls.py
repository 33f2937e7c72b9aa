"""A bucket behind TLS: which certificates are trusted, and what the errors of a connection say."""

import contextlib
import os
import ssl
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import trustme

from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.errors import KafkaError
from redbroker.engine.storage import StorageError
from redbroker.features.tier import bucket as module
from redbroker.features.tier.admin.findings import check_bucket
from redbroker.features.tier.bucket import Bucket
from redbroker.settings.config import Settings

URL = "s3://records/tier"
HOST = "127.0.0.1"


class Handler(BaseHTTPRequestHandler):
    """Accepts each upload, and returns one byte for each read."""

    timeout = 1

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("ETag", '"1"')
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(206)
        self.send_header("Content-Range", "bytes 0-0/1")
        self.send_header("Content-Length", "1")
        self.end_headers()
        self.wfile.write(b"x")


@contextlib.contextmanager
def serve(certificate: trustme.LeafCert, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate.configure_cert(context)
    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://{HOST}:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("AWS_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "worker")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "a-password")
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setattr(module, "RETRIES", 0)


@pytest.fixture
def ca(tmp_path: Path) -> trustme.CA:
    """A private CA, whose certificate is in the file ca.pem."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    return authority


async def write_and_read() -> None:
    bucket = Bucket(URL)
    await bucket.put("log/1", b"x")
    assert await bucket.get("log/1", 0, 1) == b"x"


async def test_the_fix_for_a_private_ca_works(ca: trustme.CA, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with serve(ca.issue_cert(HOST), monkeypatch):
        with pytest.raises(StorageError, match=r"certificate of s3://.* is not trusted\. fix: set AWS_CA_BUNDLE"):
            await write_and_read()
        async with open_in_memory(Settings(), lambda: 0) as engine:
            [finding] = await check_bucket(engine, URL)
        assert "is not trusted" in finding.sentence
        assert "AWS_CA_BUNDLE" in finding.fix
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        await write_and_read()


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (trustme.CA().cert_pem.bytes(), r"is not trusted\. fix"),
        (None, "bundle.pem cannot be read: No such file"),
        (b"", "bundle.pem is no valid PEM file"),
        (b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "bundle.pem is no valid PEM file"),
    ],
    ids=["another CA", "missing", "empty", "damaged"],
)
async def test_a_useless_bundle_is_named_and_takes_no_trust_away(
    ca: trustme.CA, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None, problem: str
) -> None:
    if content is not None:
        (tmp_path / "bundle.pem").write_bytes(content)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "bundle.pem"))
    with serve(ca.issue_cert(HOST), monkeypatch):
        with pytest.raises(StorageError, match=problem):
            await write_and_read()
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        await write_and_read()


async def test_a_wrong_name_and_an_expiry_are_named(
    ca: trustme.CA, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    with serve(ca.issue_cert("other.test"), monkeypatch), pytest.raises(StorageError, match="for another host name"):
        await write_and_read()
    expired = ca.issue_cert(HOST, not_after=datetime(2020, 1, 1, tzinfo=UTC))
    with serve(expired, monkeypatch), pytest.raises(StorageError, match="has expired"):
        await write_and_read()


@pytest.mark.parametrize(("scheme", "cause"), [("http", "failed to lookup address"), ("https", "name is not valid")])
async def test_an_unknown_host_is_named(monkeypatch: pytest.MonkeyPatch, scheme: str, cause: str) -> None:
    # A label of more than 63 characters does not fit into a DNS query, so the lookup fails without the network.
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{scheme}://{'x' * 70}.invalid")
    with pytest.raises(KafkaError, match=cause):
        await write_and_read()


async def test_a_server_without_tls_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    class Plain(Handler):
        def handle(self) -> None:
            self.request.recv(65_536)
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with ThreadingHTTPServer((HOST, 0), Plain) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://{HOST}:{server.server_port}")
        threading.Thread(target=server.handle_request, daemon=True).start()
        with pytest.raises(KafkaError, match="does not use TLS"):
            await write_and_read()
