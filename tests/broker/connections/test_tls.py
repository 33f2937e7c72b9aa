"""Listeners with TLS: certificates, handshakes that fail or never end, and mistakes in the settings."""

import asyncio
import logging
import math
import os
import socket
import ssl
import struct
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from redbroker.broker.audit import Audit, Event
from redbroker.broker.connections import handshakes
from redbroker.broker.connections.tls import Certificates
from redbroker.broker.server import Server
from redbroker.metrics import Metrics
from redbroker.security.listeners import load_checked_listeners
from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.pem import is_valid_for_host, read_certificates
from tests.support.certificates import Authority, Certificate
from tests.support.raw import API_VERSIONS, Client, serving_raw, trusting
from tests.support.waiting import until

pytestmark = pytest.mark.slow


LISTENER = "public=ssl://127.0.0.1:0"


@pytest.fixture
def anyio_backend(either_loop: Any) -> Any:
    return either_loop


@pytest.fixture
def own(authority: Authority) -> Certificate:
    return authority.issue("worker", "127.0.0.1", "*.example.com")


def files(certificate: Certificate) -> dict[str, Any]:
    return {"tls_cert_file": certificate.cert, "tls_key_file": certificate.key}


@asynccontextmanager
async def tls(server: Server, **options: Any) -> AsyncIterator[Client]:
    """Connect with TLS. `options` are attributes of the client's context, or its `certificate`."""
    certificate = options.pop("certificate", None)
    context = trusting(**options)
    if certificate:
        context.load_cert_chain(certificate.both)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context, server_hostname="")
    try:
        yield Client(reader, writer)
    finally:
        writer.transport.abort()


@asynccontextmanager
async def plain(server: Server, sent: bytes = b"") -> AsyncIterator[Client]:
    """Connect without TLS, and send these bytes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(sent)
    try:
        yield Client(reader, writer)
    finally:
        writer.transport.abort()


async def answers(client: Client) -> bool:
    """Return True if the worker answers a request."""
    client.send(API_VERSIONS)
    return (await client.response())[0] == 99


async def test_weak_versions_are_rejected(own: Certificate) -> None:
    async with serving_raw(listeners=LISTENER, **files(own)) as server:
        async with tls(server, maximum_version=ssl.TLSVersion.TLSv1_2) as client:
            assert await answers(client)
        old = trusting(minimum_version=ssl.TLSVersion.TLSv1, maximum_version=ssl.TLSVersion.TLSv1_1)
        old.set_ciphers("ALL:@SECLEVEL=0")
        with pytest.raises(ssl.SSLError):
            await asyncio.open_connection("127.0.0.1", server.port, ssl=old, server_hostname="")


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_a_required_client_certificate_must_be_signed(
    authority: Authority, own: Certificate, tmp_path: Path, version: ssl.TLSVersion, caplog: pytest.LogCaptureFixture
) -> None:
    strange = Authority(tmp_path / "..", f"strange-{tmp_path.name}").issue("mallory")
    settings = {"listeners": f"{LISTENER},client_auth=required", "tls_client_ca_file": authority.ca, **files(own)}
    async with serving_raw(**settings) as server:
        async with tls(server, maximum_version=version, certificate=authority.issue("alice")) as client:
            assert await answers(client)
        for certificate in (None, strange):
            with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
                async with tls(server, maximum_version=version, certificate=certificate) as client:
                    await answers(client)
        await until(lambda: server.metrics.tls_handshakes == {"done": 1, "no_certificate": 1, "wrong_certificate": 1})
        assert server.broker.audit.counts[Event.LOGIN_FAILED] == 2
        assert not server.connections
    assert caplog.text.count("that tls_client_ca_file has signed") == 2


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_a_session_does_not_outlast_the_client_certificate(
    authority: Authority, own: Certificate, version: ssl.TLSVersion, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that resumes a TLS session does not send its certificate again. Only TLS 1.2 cannot prevent that."""
    settings = {"listeners": f"{LISTENER},client_auth=required", "tls_client_ca_file": authority.ca, **files(own)}
    context = trusting(maximum_version=version)
    context.load_cert_chain(authority.issue("alice").both)
    can_resume = version is ssl.TLSVersion.TLSv1_2

    def connect(session: ssl.SSLSession | None) -> ssl.SSLSocket:
        return context.wrap_socket(socket.create_connection(("127.0.0.1", server.port)), session=session)

    def is_served(client: ssl.SSLSocket) -> bool:
        try:
            client.sendall(API_VERSIONS)
            return bool(client.recv(1))
        except OSError:
            return False

    def resume_before_and_after_the_expiry() -> None:
        with connect(None) as first:
            assert is_served(first)
            with connect(first.session) as valid:
                assert valid.session_reused == can_resume
                assert is_served(valid)
                monkeypatch.setattr("redbroker.security.principals.time", SimpleNamespace(time=lambda: math.inf))
                with connect(first.session) as expired:
                    assert expired.session_reused == can_resume
                    assert not is_served(expired)

    async with serving_raw(**settings) as server:
        await asyncio.to_thread(resume_before_and_after_the_expiry)


async def test_a_changed_certificate_is_used_without_a_restart(
    authority: Authority, own: Certificate, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving_raw(listeners=LISTENER, **files(own)) as server, tls(server) as before:
        assert server.certificates

        async def serial() -> Any:
            async with tls(server) as client:
                return client.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)

        first = await serial()
        old_key = own.key.read_bytes()
        authority.issue("worker", "127.0.0.1")
        new_key = own.key.read_bytes()
        own.key.write_bytes(old_key)
        server.certificates.reload_if_changed()  # the certificate is new, its key is not written yet
        server.certificates.reload_if_changed()
        assert await serial() == first
        assert caplog.text.count("the last certificate stays in use") == 1
        own.key.write_bytes(new_key)
        server.certificates.reload_if_changed()
        assert await serial() != first
        assert await answers(before)


async def test_a_removed_authority_is_no_longer_trusted(authority: Authority, own: Certificate, tmp_path: Path) -> None:
    settings = {"listeners": f"{LISTENER},client_auth=required", "tls_client_ca_file": authority.ca, **files(own)}
    alice = authority.issue("alice")
    async with serving_raw(**settings) as server:
        async with tls(server, certificate=alice) as client:
            assert await answers(client)
        os.replace(Authority(tmp_path, "next").ca, authority.ca)
        assert server.certificates
        server.certificates.reload_if_changed()
        with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
            async with tls(server, certificate=alice) as client:
                await answers(client)


async def test_a_client_without_tls_is_disconnected_with_one_log_line(
    own: Certificate, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving_raw(listeners=LISTENER, **files(own)) as server:
        for _ in range(3):
            async with plain(server, API_VERSIONS) as client:
                assert await client.closed()
        assert server.metrics.tls_handshakes == {"plain_text": 3}
    assert caplog.text.count("It sent plain text, but this listener expects TLS") == 1


async def test_a_client_with_tls_is_disconnected_from_a_listener_without(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "redbroker")
    async with serving_raw() as server:
        for _ in range(3):
            with pytest.raises((ssl.SSLError, ConnectionError)):
                async with tls(server):
                    pass
    assert caplog.text.count("it uses TLS, but this listener does not") == 1


async def test_unfinished_handshakes_end(own: Certificate, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 0.2)
    hello = b"\x16\x03\x01" + struct.pack(">H", 400) + b"\1" + bytes(50)  # of 400 bytes
    async with serving_raw(listeners=LISTENER, **files(own)) as server:
        for sent in (b"", hello[:3], hello):
            async with plain(server, sent) as client:
                assert await client.closed()
        assert server.metrics.tls_handshakes == {"timeout": 3}
        async with plain(server, hello):
            await until(lambda: len(server.handshakes) == 1)
        await until(lambda: not len(server.handshakes))


async def test_clients_that_do_not_answer_do_not_keep_others_out(own: Certificate) -> None:
    async with serving_raw(listeners=LISTENER, connections_max=30, **files(own)) as server, AsyncExitStack() as stack:
        for _ in range(60):
            await stack.enter_async_context(plain(server))
        await until(lambda: server.metrics.tls_handshakes == {"crowded": 30})
        for _ in range(30):
            assert await answers(await stack.enter_async_context(tls(server)))
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await answers(await stack.enter_async_context(tls(server)))


def load(settings: dict[str, Any]) -> Certificates:
    made = Settings(**{"listeners": LISTENER, **settings})
    return Certificates(made, load_checked_listeners(made))


def test_mistakes_are_explained(authority: Authority, own: Certificate, tmp_path: Path) -> None:
    from cryptography.hazmat.primitives import serialization as pem

    key = pem.load_pem_private_key(own.key.read_bytes(), None)
    encrypted = tmp_path / "encrypted"
    other = authority.issue("other", "a")
    swapped = tmp_path / "swapped"
    encrypted.write_bytes(
        key.private_bytes(pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.BestAvailableEncryption(b"secret"))
    )
    swapped.write_bytes(authority.ca.read_bytes() + own.cert.read_bytes())
    mistakes: list[tuple[dict[str, Any], str]] = [
        ({}, "tls_cert_file is not set"),
        ({"tls_cert_file": tmp_path / "none"}, "none cannot be read: No such file"),
        ({"tls_cert_file": own.key}, "has no valid certificate in PEM format"),
        ({"tls_cert_file": own.cert}, "tls_cert_file or tls_key_file cannot be used.*its own private key"),
        ({"tls_cert_file": own.cert, "tls_key_file": encrypted}, "cannot be used.*which is not encrypted"),
        ({"tls_cert_file": own.cert, "tls_key_file": other.key}, "KEY_VALUES_MISMATCH"),
        ({"tls_cert_file": swapped, "tls_key_file": own.key}, "in the wrong order"),
        ({"tls_cert_file": authority.issue("old", "a", expired=True).both}, "has expired on 2001-01-01"),
        ({"listeners": f"{LISTENER},client_auth=requested", **files(own)}, "tls_client_ca_file is not set"),
    ]
    for settings, sentence in mistakes:
        with pytest.raises(SettingsError, match=sentence):
            load(settings)


def test_a_certificate_without_the_advertised_name_is_reported(
    own: Certificate, caplog: pytest.LogCaptureFixture
) -> None:
    load({"tls_cert_file": own.both})
    assert not caplog.text
    load({"listeners": f"{LISTENER},advertise=kafka.example.org:9092", "tls_cert_file": own.both})
    assert "is not valid for kafka.example.org, the advertised name of listener public" in caplog.text


def test_names_and_addresses_that_clients_accept(own: Certificate) -> None:
    [certificate, *_] = read_certificates("tls_cert_file", own.cert)
    accepted = ["127.0.0.1", "a.example.com", "A.Example.com."]
    assert [
        host
        for host in (*accepted, "127.0.0.2", "example.com", "a.b.example.com")
        if is_valid_for_host(certificate, host)
    ] == accepted


class SlowHandshake:
    """A client whose handshake has many steps of 50 ms."""

    listener = "public"
    steps = 0

    def __init__(self, host: str = "10.0.0.7") -> None:
        self.host = host

    def continue_handshake(self) -> bool:
        time.sleep(0.05)
        self.steps += 1
        return False

    def begin_serving(self) -> None: ...

    def close(self) -> None: ...

    def abort(self) -> None: ...


async def test_a_handshake_waits_only_if_others_have_just_used_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """By the clock of this test, each step takes 50 s."""
    shaking = handshakes.Handshakes(Metrics(), Audit(), lambda host: 10)
    client = SlowHandshake()
    idle_s = 0
    monkeypatch.setattr(handshakes, "perf_counter", lambda: idle_s + 50 * client.steps)
    shaking.begin(client)
    for pause_s, steps in ((0, 1), (70, 2), (0, 2)):
        idle_s += pause_s
        shaking.continue_soon(client)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert client.steps == steps
    shaking.close()


async def test_one_machine_with_many_addresses_has_one_turn() -> None:
    shaking = handshakes.Handshakes(Metrics(), Audit(), lambda host: 10)
    clients = [SlowHandshake(f"2001:db8::{number}") for number in range(5)] + [SlowHandshake()]
    for client in clients:
        shaking.begin(client)
        shaking.continue_soon(client)
    await until(lambda: sum(client.steps for client in clients) >= 2)
    assert clients[-1].steps == 1
    shaking.close()
