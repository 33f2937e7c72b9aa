"""The ports and addresses of several workers."""

import re
from typing import Any

import pytest

from redbroker.cli.worker_ports import build_worker_settings
from redbroker.security.listeners import load_checked_listeners
from redbroker.settings.config import Settings, SettingsError


def test_each_worker_has_the_next_ports_and_addresses_of_all_listeners() -> None:
    inside = 20_100
    outside = 20_200
    http = 20_300
    listeners = (
        f"inside=plaintext://[::1]:{inside}",
        f"outside=ssl://127.0.0.1:{outside},advertise=kafka.example.com:9094,client_auth=required",
    )
    each = build_worker_settings(Settings(workers=3, listeners=listeners, http_port=http, console="write"))
    assert [settings.http_port for settings in each] == [http, http + 1, http + 2]
    assert [settings.console for settings in each] == ["write", "off", "off"]
    for number, settings in enumerate(each):
        first, second = load_checked_listeners(settings)
        assert (first.name, first.host, first.port, first.advertised) == ("inside", "::1", inside + number, None)
        assert (second.port, second.advertised) == (outside + number, ("kafka.example.com", 9094 + number))
        assert (second.protocol, second.client_auth) == ("ssl", "required")


def test_port_0_becomes_a_free_port_of_each_worker() -> None:
    each = build_worker_settings(Settings(workers=3, port=0, http_port=0, advertise="kafka.example.com:0"))
    listeners = [load_checked_listeners(settings)[0] for settings in each]
    ports = {listener.port for listener in listeners} | {settings.http_port for settings in each}
    assert len(ports - {0}) == 6
    assert {listener.get_advertised_address(listener.port) for listener in listeners} == {
        ("kafka.example.com", listener.port) for listener in listeners
    }


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"port": 65_535}, "worker 2 would need port 65536; fix: use lower ports or fewer workers."),
        ({"port": 0, "advertise": "kafka.example.com:65535"}, "worker 2 would need port 65536"),
        ({"port": 20_500, "http_port": 20_501}, "two workers would need port 20501; fix: leave 2 ports free"),
    ],
)
def test_ports_that_do_not_fit_are_named(settings: dict[str, Any], sentence: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(sentence)):
        build_worker_settings(Settings(workers=2, **settings))
