"""Addresses are compared by their value, and only those of this machine count as loopback."""

import pytest

from redbroker.security.addresses import find_foreign_host, is_loopback, normalize_address


@pytest.mark.parametrize(
    ("host", "loopback"),
    [
        ("127.0.0.1", True),
        ("127.8.0.1", True),
        ("::1", True),
        ("localhost", True),
        ("", False),
        ("0.0.0.0", False),
        ("::", False),
        ("10.0.0.5", False),
        ("redis", False),
        ("localhost.example.com", False),
    ],
)
def test_other_machines_cannot_connect_to_loopback(host: str, loopback: bool) -> None:
    assert is_loopback(host) is loopback


@pytest.mark.parametrize(
    ("host", "normal"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("0:0:0:0:0:0:0:1", "::1"),
        ("fe80::1%eth0", "fe80::1"),
        ("local", "local"),
    ],
)
def test_equal_addresses_have_one_text(host: str, normal: str) -> None:
    assert normalize_address(host) == normal


@pytest.mark.parametrize(
    ("host", "foreign"),
    [
        *((each, "") for each in ("127.0.0.1:9644", "[::1]:9644", "10.1.2.3", "localhost", "a.localhost", "worker")),
        *((each, "") for each in ("redbroker-0.workers.svc.cluster.local:9644", "kafka-1.example.com:9644")),
        ("evil.example:9644", "evil.example"),
        ("127.0.0.1.evil.example", "127.0.0.1.evil.example"),
        ("localhost.evil.example.", "localhost.evil.example"),
        ("[::1", "?"),
    ],
)
def test_only_names_that_no_other_site_can_have_are_accepted(host: str, foreign: str) -> None:
    assert find_foreign_host(host, {"kafka-1.example.com"}) == foreign
