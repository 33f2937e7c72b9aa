"""`::` stands for all addresses, also those of IPv4, on each kind of port."""

import socket
import sys

import pytest

from redbroker.app.hosting.probes.server import open_listening_socket
from redbroker.base.ports import listen_on_host, open_port
from redbroker.broker.session import Session
from redbroker.cli.worker_ports import build_worker_settings
from redbroker.features.quorum.voter_port import VoterPort
from redbroker.settings.config import Settings
from tests.support.servers import free_port

needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")


def connect(port: int, *hosts: str) -> None:
    for host in hosts:
        socket.create_connection((host, port), 5).close()


@needs_ipv6
@pytest.mark.parametrize("opener", [listen_on_host, open_listening_socket])
@pytest.mark.parametrize("host", ["::", "::0"])
def test_http_ports_accept_both_and_clients_keep_their_address(opener, host: str) -> None:
    with opener(host, 0) as server:
        connect(server.getsockname()[1], "127.0.0.1", "::1")
        server.settimeout(5)
        client, peer = server.accept()
        client.close()
    assert Session(peer[0]).host == "127.0.0.1"


@needs_ipv6
@pytest.mark.parametrize("host", ["::", ""])
def test_a_voter_accepts_both(host: str) -> None:
    voter = VoterPort(None, None)
    try:
        connect(voter.listen(host, 0)[1], "127.0.0.1", "::1")
    finally:
        for each in voter._sockets:
            each.close()


@needs_ipv6
def test_several_workers_can_have_one_port_for_two_listeners() -> None:
    port = free_port()
    listeners = f"a=plaintext://[::]:{port}", f"b=plaintext://127.0.0.1:{port}"
    assert build_worker_settings(Settings(listeners=listeners, allow_anonymous=True))[0].listeners == listeners


@needs_ipv6
def test_a_port_that_another_program_has_for_ipv4_is_opened_for_ipv6(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        port = other_program.getsockname()[1]
        open_port("::", port).close()
        with open_port("::", port) as server:
            assert server.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
            with pytest.raises(OSError, match="in use"):
                open_port("::", port)
    assert caplog.text.count(f"[::]:{port} accepts only IPv6") == 1


def test_a_machine_without_ipv6_listens_with_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with open_port("::", 0) as server:
        assert server.getsockname()[0] == "0.0.0.0"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux binds a socket to a device")
@pytest.mark.parametrize("host", ["", "0.0.0.0", "::"])
def test_in_tests_only_this_machine_reaches_such_a_port(host: str) -> None:
    with open_port(host, 0) as server:
        assert server.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16) == b"lo\0"
