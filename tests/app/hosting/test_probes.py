"""The HTTP port of `app.run`: what each probe says in each state, and what clients cannot do to the app."""

import asyncio
import contextlib
import http.client
import json
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from prometheus_client import REGISTRY, Gauge

from redbroker import RedBroker, Retry, SettingsError
from redbroker.app.hosting.metrics import AppMetrics
from redbroker.app.hosting.probes import routes, server, state
from redbroker.app.hosting.probes.state import State, Watch
from redbroker.settings.config import Settings, parse_host_and_port
from tests.support.apps import host_of, instance_of
from tests.support.failures import configured
from tests.support.outbox_service import METADATA
from tests.support.programs import run_program
from tests.support.servers import Server, free_port, wait_until
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "SAMPLE_S", 0.02)
    monkeypatch.setattr(state, "LATE_S", 0.4)


class Service:
    """An app whose handler waits for `go`, in the way that the record names."""

    def __init__(self, url: str, stuck_after_s: float = 300, **settings: Any) -> None:
        self.app = RedBroker(url, **settings)
        self.port = free_port()
        self.began = threading.Event()
        self.go = threading.Event()
        self.orders = self.app.topic("orders", value=str, partitions=1)

        @self.orders.subscribe(group="billing", stuck_after_s=stuck_after_s)
        async def bill(how: str) -> None:
            self.began.set()
            if how == "block":
                self.go.wait(60)
            await asyncio.to_thread(self.go.wait, 60)

    @contextlib.contextmanager
    def running(self) -> Iterator[Service]:
        with ThreadPoolExecutor(1) as pool:
            ended = pool.submit(self.app.run, http=f"127.0.0.1:{self.port}")
            try:
                wait_until(lambda: is_open(self.port))
                yield self
            finally:
                self.go.set()
                wait_until(lambda: ended.done() or instance_of(self.app).is_running)
                self.stop()
                ended.result(30)
        assert not is_open(self.port)

    def stop(self) -> None:
        """What SIGTERM does in the main thread."""
        with contextlib.suppress(AttributeError, RuntimeError):  # it has stopped
            host_of(self.app).calls.loop.call_soon_threadsafe(instance_of(self.app).supervisor.ended.set)

    def handle(self, how: str) -> None:
        self.wait_for("ready")
        threading.Thread(target=self.orders.blocking.send, args=(how,)).start()
        assert self.began.wait(30)

    def get(self, path: str, method: str = "GET") -> tuple[int, str]:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)) as connection:
            connection.request(method, path)
            reply = connection.getresponse()
            return reply.status, reply.read().decode()

    def wait_for(self, name: str, live: int = 200) -> None:
        expected = (200 if name in ("ready", "waiting") else 503, f"{name}\n"), live
        wait_until(lambda: (self.get("/readyz"), self.get("/livez")[0]) == expected, what=name)


def is_open(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 5):
        return True
    return False


def test_an_app_is_alive_while_it_waits_for_redis_and_while_it_drains() -> None:
    with Server() as redis:
        redis.kill()
        with Service(redis.url).running() as service:
            try:
                service.wait_for("starting")
                assert "redbroker_client_up 0.0" in service.get("/metrics")[1]
            finally:
                redis.start()
            service.handle("wait")
            status, text = service.get("/healthz?verbose")
            assert (status, json.loads(text)["subscriptions"][0]["group"]) == (200, "billing")
            service.stop()
            service.wait_for("stopping")
            assert service.get("/healthz")[0] == 503


def test_an_app_is_ready_during_an_outage_and_does_not_publish_the_message(valkey: Server) -> None:
    service = Service(valkey.url)

    @service.orders.subscribe(group="bank", retry=Retry(outage_on=(ConnectionError,)))
    async def charge(how: str) -> None:
        raise ConnectionError("https://bank/?token=secret")

    with service.running():
        service.handle("wait")
        wait_until(lambda: not json.loads(service.get("/healthz")[1])["progressing"])
        service.wait_for("ready")
        assert json.loads(service.get("/healthz")[1])["subscriptions"][1]["outage"]["reason"] == "ConnectionError"


def test_an_app_with_an_outbox_is_ready_while_it_waits_for_redis(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.app.sending.late_start.GRACE_S", 0.05)
    monkeypatch.setattr("redbroker.engine.startup.RETRY_S", 0.02)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(engine)
    with contextlib.closing(Server()) as redis:
        service = Service(redis.url)
        service.app.outbox(engine)
        with service.running():
            service.wait_for("waiting")
            assert "refused" in json.loads(service.get("/healthz")[1])["waiting"]["reason"]
            assert "redbroker_client_outbox_up 1.0" in service.get("/metrics")[1]
            redis.start()
            service.handle("wait")
    engine.dispose()


def test_an_app_is_stopping_also_if_the_signal_comes_before_it_was_seen_to_run(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "STARTING_SAMPLE_S", 600)
    monkeypatch.setattr(state, "LATE_S", 600)
    service = Service(valkey.url)
    service.orders.blocking.send("wait")
    with service.running():
        assert service.began.wait(30)
        service.wait_for("starting")
        service.stop()
        service.wait_for("stopping")


def test_what_an_app_sends_before_it_runs_does_not_count_as_its_start() -> None:
    with Server() as redis:
        service = Service(redis.url)
        service.orders.blocking.send("wait")
        redis.kill()
        with service.running():
            try:
                service.wait_for("starting")
            finally:
                redis.start()
            service.wait_for("ready")


def test_a_stuck_handler_asks_for_a_restart_but_not_while_redis_is_unreachable() -> None:
    with Server() as redis, Service(redis.url, stuck_after_s=0.2).running() as service:
        service.handle("wait")
        service.wait_for("stuck", live=503)
        redis.stop()
        try:
            service.wait_for("unreachable", live=200)
        finally:
            redis.cont()
        service.wait_for("stuck", live=503)
        service.go.set()
        service.wait_for("ready")


def test_a_blocked_event_loop_asks_for_a_restart_after_the_session(valkey: Server) -> None:
    with Service(valkey.url, session_timeout_ms=2_000, group_min_session_timeout_ms=1_000).running() as service:
        service.handle("block")
        service.wait_for("blocked", live=200)
        assert "redbroker_client_up 0.0" in service.get("/metrics")[1]
        service.wait_for("blocked", live=503)
        service.go.set()
        service.wait_for("ready")


def test_slow_and_wrong_clients_use_few_connections_and_delay_no_probe(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_closed(client: socket.socket) -> bool:
        with contextlib.suppress(ConnectionError):
            return client.recv(1) == b""
        return True

    monkeypatch.setattr(server, "CONNECTIONS_MAX", 8)
    with Service(valkey.url).running() as service, contextlib.ExitStack() as clients:

        def connect(data: bytes) -> socket.socket:
            client = clients.enter_context(socket.create_connection(("127.0.0.1", service.port), 5))
            with contextlib.suppress(ConnectionError):
                client.sendall(data)
            return client

        slow = [connect(b"GET /livez HTTP/1.1\r\n") for _ in range(40)]
        service.wait_for("ready")
        assert all(map(is_closed, slow[:32]))
        assert is_closed(connect(b"\x16\x03\x01 no HTTP\r\n\r\n"))
        assert is_closed(connect(b"GET /livez HTTP/1.1\r\nX: " + b"x" * 100_000))
        monkeypatch.setattr(server, "CONNECTION_S_MAX", 0.2)
        assert is_closed(connect(b""))
        monkeypatch.setattr(server, "CONNECTION_S_MAX", 10)
        assert service.get("/livez", "HEAD") == (200, "")
        assert service.get("/livez", "POST")[0] == 405
        assert service.get("/") == (404, "This port has /livez, /readyz, /healthz and /metrics.\n")


def test_scrapes_share_a_response_and_a_failing_metric_stops_nothing(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    service = Service(valkey.url)
    own = Gauge("own", "Of the program.")
    values = [7]
    own.set_function(values.pop)  # fails the second time
    REGISTRY.register(registered := AppMetrics(host_of(service.app)))
    request.addfinalizer(lambda: [REGISTRY.unregister(each) for each in (own, registered)])
    monkeypatch.setattr(routes, "SHARED_S", 1)
    with service.running():
        service.wait_for("ready")
        with ThreadPoolExecutor(4) as pool:
            [(status, text)] = set(pool.map(service.get, ["/metrics"] * 4))
        assert (status, text.count("\nown 7.0"), text.count("\nredbroker_client_up 1.0")) == (200, 1, 1)
        wait_until(lambda: time.sleep(0.1) or service.get("/metrics")[0] == 500)
        service.wait_for("ready")


def test_a_port_in_use_and_a_wrong_address_name_the_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setenv("REDBROKER_APP_HTTP", f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(SettingsError, match=r"is in use\. Fix: choose another address with app\.run"):
            RedBroker().run()
    for wrong in (8080, "8080", ":8080", "http://127.0.0.1:8080", "127.0.0.1:80800"):
        with pytest.raises(SettingsError, match=r"http = .* is wrong: expected HOST:PORT"):
            RedBroker().run(http=wrong)
    with pytest.raises(SettingsError, match="app_http = '8080' is wrong: expected HOST:PORT"):
        Settings(app_http="8080")
    assert parse_host_and_port("[::1]:8080") == ("::1", 8080)


async def test_only_run_opens_the_port(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_APP_HTTP", f"127.0.0.1:{(port := free_port())}")
    app = RedBroker(valkey.url)
    for running in (app.sending(), app.lifespan()):
        async with running:
            assert not is_open(port)


FORKS = """
import os, signal, socket, sys
from redbroker import RedBroker

app, port, (read, write) = RedBroker(sys.argv[1]), int(sys.argv[2]), os.pipe()
work = app.queue("work", value=int)

@work.worker()
async def fork(_: int) -> None:
    if not os.fork():
        os.close(write)
        os.read(read, 1)  # until the parent ends
        os._exit(0)
    os.kill(os.getpid(), signal.SIGTERM)

work.blocking.send(1)
app.run(http=f"127.0.0.1:{port}")
socket.create_server(("127.0.0.1", port)).close()
"""


def test_a_child_process_does_not_keep_the_port(valkey: Server) -> None:
    run_program(FORKS, valkey.url, str(free_port()), python=WARM)


def test_an_app_whose_state_fills_redis_is_alive_but_not_ready_until_it_has_room(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("redbroker.features.streams.app.runner.LOOK_S", 0.02)
    monkeypatch.setattr("redbroker.features.streams.app.runner.REJECTED_S", 0.2)
    with Server() as redis:
        service = Service(redis.url, application_id="shop")
        rows = service.app.stream("rows", partitions=1).map(lambda size: "x" * size)
        rows.to_table(store="rows").to_stream().map(len).to("sizes")
        with service.running():
            service.wait_for("ready")
            used = int(redis.command("INFO", "memory").split(b"used_memory:")[1].split()[0])
            with configured(redis, "maxmemory", str(used + 2_000_000)):
                service.app.blocking.send("rows", 5_000_000, key="large")
                service.wait_for("rejected", live=200)
                problem = json.loads(service.get("/healthz")[1])["streams"]["problem"]
                assert "OOM" in problem and "Fix: raise maxmemory" in problem and "restart does not help" in problem
                assert not service.app.health()["healthy"]
            service.wait_for("ready")
            assert service.app.health()["streams"]["problem"] is None
            assert redis.command("EXISTS", *redis.command("KEYS", "*store:rows")) == 1
    assert caplog.messages.count(problem) == 1
    assert "The streams of shop continue." in caplog.messages


@pytest.mark.parametrize(("address", "foreign"), [("127.0.0.1", 403), ("localhost", 403), ("0.0.0.0", 200)])
def test_a_loopback_port_gives_other_web_sites_only_the_probes(address: str, foreign: int) -> None:
    """Prometheus reaches a port that is open to other machines by any name."""

    async def respond(path: str) -> server.Response:
        return server.Response(200, b"")

    def status(path: str, host: str) -> int:
        with contextlib.closing(http.client.HTTPConnection("localhost", port, timeout=10)) as connection:
            connection.request("GET", path, headers={"Host": host})
            return connection.getresponse().status

    with server.HttpThread(address, port := free_port(), respond):
        for host in ("shop.example", "billing.shop.svc:8080"):
            assert [status(path, host) for path in ("/metrics", "/healthz?a", "/livez", "/readyz")] == [
                foreign,
                foreign,
                200,
                200,
            ]
        for host in ("localhost:8080", "10.1.2.3:8080", "[::1]:8080", "host.docker.internal:8080"):
            assert status("/metrics", host) == 200


def test_a_loopback_port_accepts_the_name_on_which_it_listens(monkeypatch: pytest.MonkeyPatch) -> None:
    async def respond(path: str) -> server.Response:
        return server.Response(200, b"")

    listen_on_host = server.listen_on_host
    # This stands for a line in /etc/hosts.
    monkeypatch.setattr(server, "listen_on_host", lambda host, port: listen_on_host("127.0.0.1", port))
    port = free_port()
    statuses = []
    with server.HttpThread("Billing.test", port, respond):
        for host in (f"billing.test:{port}", "shop.test"):
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
                connection.request("GET", "/metrics", headers={"Host": host})
                statuses.append(connection.getresponse().status)
    assert statuses == [200, 403]


async def test_a_handler_that_waits_for_a_full_redis_keeps_its_process_alive() -> None:
    with Server() as redis:
        app = RedBroker(redis.url)
        orders = app.topic("orders", value=int, partitions=1)
        invoices = app.topic("invoices", value=int, partitions=1)

        @orders.subscribe(group="billing", stuck_after_s=1)
        async def bill(number: int) -> None:
            redis.command("CONFIG", "SET", "maxmemory", "1")
            await invoices.send(number)

        watch = Watch(app._host)
        with watch:
            async with app:
                await orders.send(1)
                await until(lambda: watch.state == State("rejected", is_alive=True), timeout_s=60)
                redis.command("CONFIG", "SET", "maxmemory", "0")
                await until(lambda: watch.state.is_ready)
