"""Metrics and health probes."""

import asyncio
import re
import ssl
import time
from pathlib import Path

import anyio
import httpx
import orjson
import pytest

from redbroker.broker.server import Server
from redbroker.settings.config import SettingsError
from tests.broker.http.calls import port_of, response_to
from tests.support.certificates import Authority, Certificate
from tests.support.programs import run_program
from tests.support.raw import API_VERSIONS, ECHO_KEY, Stage, connected, request, serving_raw
from tests.support.waiting import until


async def test_a_running_worker_is_alive_and_ready() -> None:
    async with serving_raw(http_port=0) as server:
        assert await response_to(server, "/livez") == (200, b"alive\n")
        assert await response_to(server, "/readyz") == (200, b"ready\n")
        status, body = await response_to(server, "/healthz")
        assert (status, orjson.loads(body)["node_id"]) == (200, 7)
        assert (await response_to(server, "/nothing"))[0] == 404


async def test_without_the_console_a_browser_gets_a_page_and_a_script_a_line() -> None:
    async with serving_raw(http_port=0) as server, httpx.AsyncClient(verify=False) as client:
        client.base_url = httpx.URL(f"http://127.0.0.1:{port_of(server)}")
        for accept in ("*/*", "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2"):  # curl and Java
            unknown, root = [await client.get(path, headers={"Accept": accept}) for path in ("/topics", "/")]
            assert (unknown.status_code, unknown.text, root.status_code) == (404, "Not Found", 404)
            assert root.text.startswith("The console is off on this port. With --workers")
        for path in ("/", "/topics"):
            page = await client.get(path, headers={"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"})
            assert (page.status_code, page.headers["content-type"]) == (404, "text/html; charset=utf-8")
            assert "REDBROKER_CONSOLE=read" in page.text
        for link in re.findall('href="([^"]*)"', page.text):
            assert (await client.get(link)).status_code == 200


async def test_a_draining_worker_is_alive_but_not_ready(stage: Stage) -> None:
    gate = stage.gate(1)
    async with serving_raw(stage, http_port=0) as server, connected(server) as client:
        client.send(request(ECHO_KEY, 1))
        await until(lambda: stage.started == [1])
        draining = asyncio.create_task(server.drain())
        await until(lambda: not server.accepting)
        assert (await response_to(server, "/readyz"))[0] == 503
        assert (await response_to(server, "/healthz"))[0] == 503
        assert (await response_to(server, "/livez"))[0] == 200
        gate.set()
        await draining


async def test_slow_clients_make_room_for_new_ones_of_their_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.broker.http.server.CONNECTIONS_MAX", 3)
    async with serving_raw(http_port=0) as server:
        port = port_of(server)
        sources = ["127.0.0.2", *["127.0.0.1"] * 5]
        clients = [await asyncio.open_connection("127.0.0.1", port, local_addr=(each, 0)) for each in sources]
        with anyio.fail_after(2):
            assert [await reader.read() for reader, _ in clients[1:4]] == [b""] * 3
        assert await response_to(server, "/livez") == (200, b"alive\n")
        reader, writer = clients[0]
        writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b" 200 " in await reader.readline(), "the client of another machine remains connected"
        for _, writer in clients:
            writer.close()


async def test_malformed_requests_do_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    async with serving_raw(http_port=0) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server))
        writer.write(b"\0\r\n\r\n")
        assert b"400" in await reader.readline()
        writer.close()
    assert "Invalid" not in caplog.text


async def test_metrics_contain_the_number_of_requests() -> None:
    async with serving_raw(http_port=0) as server, connected(server) as client:
        client.send(API_VERSIONS)
        await client.response()
        status, body = await response_to(server, "/metrics")
        assert status == 200
        assert b'redbroker_requests_total{api="ApiVersions",error="NONE"} 1' in body
        assert b"redbroker_connections 1" in body
        assert b"redbroker_event_loop_lag_seconds" in body
        assert b"redbroker_redis_up 0" in body, "the scrape must report that Redis is unreachable"
        assert b"process_resident_memory_bytes" in body


async def get_https(server: Server, path: str, authority: Authority, own: Certificate | None = None) -> int:
    """Return the status of a request through TLS. `own`: the certificate of the client."""
    context = ssl.create_default_context(cafile=str(authority.ca))
    if own:
        context.load_cert_chain(own.cert, own.key)
    return (await response_to(server, path, tls=context))[0]


async def test_a_client_certificate_opens_the_metrics_and_the_probes_need_none(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    other = Authority(tmp_path, "other")
    own = authority.issue("worker", "127.0.0.1")
    settings = {
        "http_port": 0,
        "http_tls": True,
        "tls_cert_file": own.cert,
        "tls_key_file": own.key,
        "tls_client_ca_file": authority.ca,
        "http_client_subjects": "CN=prometheus,OU=clients,O=RedBroker",
    }
    async with serving_raw(**settings) as server:
        assert await get_https(server, "/livez", authority) == 200
        assert await get_https(server, "/metrics", authority) == 401
        assert await get_https(server, "/metrics", authority, authority.issue("prometheus")) == 200
        assert await get_https(server, "/metrics", authority, authority.issue("alice")) == 401
        with pytest.raises((ssl.SSLError, ConnectionError, IndexError)):
            await get_https(server, "/metrics", authority, other.issue("prometheus"))


async def test_the_http_port_uses_a_new_certificate_without_a_restart(tmp_path: Path) -> None:
    first = Authority(tmp_path)
    second = Authority(tmp_path, "second")
    own = first.issue("worker", "127.0.0.1")
    async with serving_raw(http_port=0, http_tls=True, tls_cert_file=own.cert, tls_key_file=own.key) as server:
        assert await get_https(server, "/metrics", first) == 200
        second.issue("worker", "127.0.0.1")
        assert server.certificates
        server.certificates.reload_if_changed()
        assert await get_https(server, "/metrics", second) == 200
        with pytest.raises(ssl.SSLCertVerificationError):
            await get_https(server, "/metrics", first)


async def test_the_metrics_contain_the_end_of_the_certificate(tmp_path: Path) -> None:
    own = Authority(tmp_path).issue("worker", "127.0.0.1")
    async with serving_raw(http_port=0, listeners="a=ssl://127.0.0.1:0", tls_cert_file=own.both) as server:
        _, body = await response_to(server, "/metrics")
        [value] = re.findall(rb"\nredbroker_tls_certificate_expiry_timestamp_seconds (\S+)", body)
        assert float(value) > time.time()


async def test_http_tls_without_a_certificate_is_rejected() -> None:
    with pytest.raises(SettingsError, match="tls_cert_file"):
        async with serving_raw(http_port=0, http_tls=True):
            pass


@pytest.mark.slow
def test_a_worker_without_http_port_does_not_import_http() -> None:
    code = (
        "import sys, redbroker.broker.server, redbroker.cli.wiring as w; w.load_apis();"
        "print([m for m in ('uvicorn', 'starlette', 'prometheus_client') if m in sys.modules])"
    )
    assert run_program(code).strip() == "[]"
