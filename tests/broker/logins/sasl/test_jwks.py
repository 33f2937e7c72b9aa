"""The keys of the token issuer: where they come from, when they are loaded again, and what limits this."""

import asyncio
import json
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key
from jwt.algorithms import ECAlgorithm, RSAAlgorithm

from redbroker.broker.logins.sasl import jwks
from redbroker.broker.logins.sasl.jwks import BYTES_MAX, KeySet, KeysUnavailable, download, parse_key_set, read_file
from tests.support.certificates import Authority, Certificate
from tests.support.tokens import Issuer
from tests.support.waiting import at_best_within, until
from tests.support.warm_python import WARM

new_key = partial(generate_private_key, 65537, 2048)

KEYS = {name: RSAAlgorithm.to_jwk(new_key().public_key(), as_dict=True) | {"kid": name} for name in ("one", "two")}


class Source:
    """A key set that changes, fails and counts its loads."""

    def __init__(self, *names: str) -> None:
        self.names = names
        self.loads = 0
        self.now = 1_000.0
        self.fails = False
        self.open = threading.Event()
        self.open.set()

    def load(self) -> bytes:
        self.loads += 1
        self.open.wait(10)
        if self.fails:
            raise OSError("away")
        return json.dumps({"keys": [KEYS[name] for name in self.names]}).encode()

    async def keys(self) -> KeySet:
        keys = KeySet(self.load, lambda: self.now)
        await keys.start()
        return keys


async def test_keys_are_cached_for_an_hour() -> None:
    source = Source("one")
    keys = await source.keys()
    for _ in range(100):
        assert await keys.find("one")
    assert source.loads == 1
    source.names = ("two",)
    source.now += 3_599
    assert await keys.find("one")
    source.now += 2
    assert not await keys.find("one")
    assert source.loads == 2


async def test_an_unknown_key_is_looked_for_once_a_minute() -> None:
    source = Source("one")
    keys = await source.keys()
    source.names = ("one", "two")
    assert await keys.find("two"), "the issuer has a new key"
    for number in range(1_000):
        assert not await keys.find(f"unknown {number}")
    assert source.loads == 2
    source.now += 61
    assert not await keys.find("unknown")
    assert source.loads == 3


async def test_old_keys_stay_while_the_source_is_away() -> None:
    source = Source("one")
    keys = await source.keys()
    source.fails = True
    for _ in range(50):
        source.now += 3_601
        assert await keys.find("one")
    assert source.loads == 51
    source.names = ("two",)
    source.fails = False
    source.now += 59
    assert await keys.find("one")
    source.now += 2
    assert await keys.find("two"), "after an error, the next attempt is a minute later"


async def test_logins_share_one_load_and_do_not_wait_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jwks, "TIMEOUT_S", 60)  # for the load, and for logins that must not give up
    source = Source("one")
    keys = await source.keys()
    source.names = ("one", "two")
    source.open.clear()
    patient = asyncio.create_task(keys.find("unknown"))
    await until(lambda: source.loads == 2)
    assert await keys.find("one")
    assert not patient.done(), "a known key does not wait"
    with monkeypatch.context() as patch:
        patch.setattr(jwks, "TIMEOUT_S", 0.2)
        assert await asyncio.gather(*(keys.find(f"unknown {number}") for number in range(20))) == [None] * 20
    assert not patient.done(), "the others have given up before the load ended"
    assert source.loads == 2
    source.open.set()
    assert await keys.find("two"), "it waits for the load that is under way"
    assert await patient is None
    assert source.loads == 2


async def test_a_token_without_key_id_needs_a_single_key() -> None:
    assert await (await Source("one").keys()).find(None)
    assert not await (await Source("one", "two").keys()).find(None)


def test_only_public_keys_for_signatures_are_used() -> None:
    private = RSAAlgorithm.to_jwk(new_key(), as_dict=True)
    others = [
        {"kty": "oct", "k": "c2VjcmV0", "kid": "secret"},
        {**KEYS["one"], "kid": "encryption", "use": "enc"},
        {**KEYS["one"], "kid": ["list"]},
        {"kty": "EC", "crv": "P-256", "x": "AA", "y": "AA", "kid": "not on the curve"},
        {"kty": "RSA", "kid": "incomplete"},
        {"kty": ["RSA"], "kid": "list"},
    ]
    keys = parse_key_set(json.dumps({"keys": [*others, KEYS["one"], {**private, "kid": "private"}]}).encode())
    assert set(keys) == {"one", "private"}
    assert not hasattr(keys["private"], "private_numbers")


@pytest.mark.parametrize(
    "text", [b"", b"\xff", b"[]", b"{}", b'{"keys": 1}', b'{"keys": [1]}', b'{"keys": []}', b"[" * 100_000]
)
async def test_a_wrong_key_set_is_an_error(text: bytes) -> None:
    with pytest.raises(KeysUnavailable, match="it "):
        await KeySet(lambda: text).start()


# --- files and URLs -------------------------------------------------------------------------------------------


def test_a_file_has_a_size_limit(tmp_path: Path) -> None:
    file = tmp_path / "jwks.json"
    file.write_text(json.dumps({"keys": [KEYS["one"]]}))
    assert parse_key_set(read_file(file))
    file.write_bytes(b" " * (BYTES_MAX + 1))
    with pytest.raises(ValueError, match="more than"):
        read_file(file)


@contextmanager
def server(answer: Callable[[BaseHTTPRequestHandler], Any], certificate: Certificate | None = None) -> Iterator[str]:
    """An HTTP server on 127.0.0.1 with this response. With a certificate, it uses TLS."""

    class Handler(BaseHTTPRequestHandler):
        do_GET = answer

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate.both)
            http.socket = context.wrap_socket(http.socket, server_side=True)
        http.daemon_threads = True
        http.block_on_close = False
        http.handle_error = lambda *_: None  # the client closes the connection
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http{'s' if certificate else ''}://127.0.0.1:{http.server_port}/jwks"
        http.shutdown()


def test_a_url_returns_the_keys_without_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    with Issuer() as issuer:
        assert set(parse_key_set(download(issuer.jwks_url, None))) == {"first"}


def keys(request: BaseHTTPRequestHandler) -> None:
    request.send_response(200)
    request.end_headers()
    request.wfile.write(json.dumps({"keys": [KEYS["one"]]}).encode())


def test_a_server_needs_a_valid_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    other = Authority(tmp_path, "other")
    with server(keys, authority.issue("issuer", "127.0.0.1")) as url:
        assert set(parse_key_set(download(url, authority.ca))) == {"one"}
        for ca_file in (None, other.ca):
            with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
                download(url, ca_file)
    with server(keys, authority.issue("issuer", "issuer.example.org")) as url, pytest.raises(OSError, match="mismatch"):
        download(url, authority.ca)


def redirect(request: BaseHTTPRequestHandler) -> None:
    request.send_response(302)
    request.send_header("Location", "/elsewhere")
    request.end_headers()


def endless(request: BaseHTTPRequestHandler) -> None:
    request.send_response(200)
    request.end_headers()
    while True:
        request.wfile.write(b" " * 65_536)


def slow(request: BaseHTTPRequestHandler) -> None:
    request.send_response(200)
    request.end_headers()
    while True:
        request.wfile.write(b" ")
        request.wfile.flush()
        time.sleep(0.02)


def slow_header(request: BaseHTTPRequestHandler) -> None:
    while True:
        request.wfile.write(b"H")
        request.wfile.flush()
        time.sleep(0.02)


def garbage(request: BaseHTTPRequestHandler) -> None:
    request.wfile.write(b"\x15\x03\x01\x00\x02\x02\x46\r\n\r\n")


@pytest.mark.parametrize("answer", [redirect, endless, slow, slow_header, garbage], ids=lambda answer: answer.__name__)
async def test_a_wrong_response_is_an_error_soon(
    answer: Callable[[BaseHTTPRequestHandler], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def attempt() -> float:
        monkeypatch.setattr(jwks, "TIMEOUT_S", 0.3)
        began = time.monotonic()
        with server(answer) as url, pytest.raises(KeysUnavailable):
            await KeySet(lambda: download(url, None)).start()
        return time.monotonic() - began

    await at_best_within(2, attempt)


def test_a_worker_can_stop_while_the_server_hangs() -> None:
    """Its process must end at once, without an error."""
    program = """
import asyncio, socket, sys
from redbroker.broker.logins.sasl.jwks import KeySet, download
silent = socket.create_server(("127.0.0.1", 0))
async def main():
    loading = asyncio.create_task(KeySet(lambda: download(f"http://127.0.0.1:{silent.getsockname()[1]}", None)).start())
    await asyncio.sleep(0.1)
asyncio.run(main())
"""
    done = subprocess.run([*WARM, "-c", program], capture_output=True, timeout=jwks.TIMEOUT_S - 1, check=True)
    assert done.stdout + done.stderr == b""


def test_elliptic_keys_are_supported() -> None:
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ECAlgorithm.to_jwk(ec.generate_private_key(ec.SECP384R1()).public_key(), as_dict=True)
    assert set(parse_key_set(json.dumps({"keys": [key]}).encode())) == {None}
