"""Errors for wrong settings."""

from pathlib import Path

import pytest

from redbroker import RedBroker
from redbroker.settings.config import Settings, SettingsError


def error(**settings: object) -> str:
    """The message of the error that these settings raise."""
    with pytest.raises(SettingsError) as raised:
        Settings.load(**settings)
    return str(raised.value)


@pytest.fixture
def file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The file with the settings. It does not exist yet."""
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    monkeypatch.setenv("REDBROKER_CONFIG", str(tmp_path / "redbroker.toml"))
    return tmp_path / "redbroker.toml"


def test_the_error_for_strict_names_what_replaces_it(monkeypatch: pytest.MonkeyPatch) -> None:
    advice = "is not a setting.*storage_disposable=true; fix: remove it"
    with pytest.raises(SettingsError, match=advice):
        Settings(strict=True)
    with pytest.raises(SettingsError, match=advice):
        RedBroker(strict=True)  # type: ignore[call-arg]
    monkeypatch.setenv("REDBROKER_STRICT", "true")
    with pytest.raises(SettingsError, match=advice):
        Settings.load()


def test_a_misspelt_variable_suggests_the_right_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_ULR", "redis://")
    assert error() == "REDBROKER_STORAGE_ULR is not a setting; did you mean REDBROKER_STORAGE_URL?"


def test_an_unknown_variable_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_XYZZY", "1")
    assert error() == "REDBROKER_XYZZY is not a setting."


SERVICE_LINKS = {
    "REDBROKER_SERVICE_HOST": "10.96.12.34",
    "REDBROKER_SERVICE_PORT": "9092",
    "REDBROKER_SERVICE_PORT_KAFKA": "9092",
    "REDBROKER_PORT": "tcp://10.96.12.34:9092",
    "REDBROKER_PORT_9092_TCP": "tcp://10.96.12.34:9092",
    "REDBROKER_PORT_9092_TCP_PROTO": "tcp",
    "REDBROKER_PORT_9092_TCP_PORT": "9092",
    "REDBROKER_PORT_9092_TCP_ADDR": "10.96.12.34",
    "REDBROKER_0_OUTSIDE_SERVICE_HOST": "fd00::1f",
    "REDBROKER_0_OUTSIDE_PORT": "tcp://[fd00::1f]:9094",
    "REDBROKER_HTTP_PORT": "udp://10.96.12.36:53",
}
"""What Kubernetes adds to each pod for Services that are called redbroker, redbroker-0-outside and redbroker-http."""


def test_variables_that_kubernetes_adds_are_no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in SERVICE_LINKS.items():
        monkeypatch.setenv(name, value)
    assert Settings.load() == Settings() == Settings(port=9092, http_port=None)


@pytest.mark.parametrize(
    ("name", "value"),
    [("PORT", "abc"), ("PORT", "tcp://"), ("SERVICE_HOSTS", "10.0.0.1"), ("PORT_9092", "1"), ("SERVICE_PORT", "kafka")],
)
def test_names_like_those_of_kubernetes_are_rejected(monkeypatch: pytest.MonkeyPatch, name: str, value: str) -> None:
    monkeypatch.setenv(f"REDBROKER_{name}", value)
    assert name in error().upper()


def test_a_misspelt_line_of_the_file_suggests_the_right_name(file: Path) -> None:
    file.write_text("prot = 9092\n")
    assert error() == "prot is not a setting; did you mean port?"


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"port = \n", "which is not valid TOML: "), (b'rack = "M\xfcnchen"', "which is not UTF-8; fix: ")],
)
def test_a_file_that_is_not_toml_is_rejected(file: Path, content: bytes, reason: str) -> None:
    file.write_bytes(content)
    assert error().startswith(f"REDBROKER_CONFIG names {file}, {reason}")
    assert "; fix: " in error()


def test_a_file_of_a_windows_editor_is_read(monkeypatch: pytest.MonkeyPatch, file: Path) -> None:
    file.write_bytes('port = 9093\r\nrack = "München"\r\n'.encode("utf-8-sig"))
    monkeypatch.setenv("REDBROKER_CONFIG", f'"{file}"\r')
    assert (Settings.load().port, Settings.load().rack) == (9093, "München")


def test_names_in_a_file_may_look_like_variables(file: Path) -> None:
    file.write_text('REDBROKER_PORT = 9093\nLog-Level = "INFO"\nrack = ""\n')
    assert Settings.load() == Settings(port=9093, log_level="info")
    file.write_text("[redbroker]\nport = 9093\n")
    assert error().endswith("which has a section; fix: remove the line [redbroker].")


def test_a_missing_file_is_reported(file: Path) -> None:
    assert error().endswith("but there is no such file.")
    file.mkdir()
    assert error().endswith("which cannot be read: Is a directory.")


@pytest.mark.parametrize(
    ("name", "given", "value"),
    [
        ("log_level", "INFO", "info"),
        ("log_level", "info\r", "info"),
        ("log_format", '"json"', "json"),
        ("rack", " 'eu-1'\r", "eu-1"),
        ("rack", "", None),
        ("http_port", "", None),
        ("storage_password_file", "", None),
        ("port", "", 9092),
        ("acls", '""', None),
        ("console", "READ", "read"),
        ("log_level", "", "info"),
        ("group_share_auto_offset_reset", "", "latest"),
        ("group_share_dlq_prefix", "", ""),
        ("listeners", "", ()),
        ("super_users", "alice,bob", ("User:alice", "User:bob")),
        ("storage_timeout_ms", "2s", 2_000),
        ("memory_refuse_share", "90%", 0.9),
        ("storage_url", "redis://h\r\n", "redis://h"),
        ("rack", "eu-1 # the zone", "eu-1"),
        ("rack", '"a # b"', "a # b"),
        ("log_format", "'json'  # for Loki", "json"),
        (
            "listeners",
            "a=ssl://:1, advertise=b:2, c=ssl://:3\nd=ssl://:4",
            ("a=ssl://:1,advertise=b:2", "c=ssl://:3", "d=ssl://:4"),
        ),
        ("frame_bytes_max", "64MiB", 1 << 26),
        ("offsets_retention_minutes", "1w", 10_080),
    ],
)
def test_variables_are_read_as_people_write_them(
    monkeypatch: pytest.MonkeyPatch, name: str, given: str, value: object
) -> None:
    monkeypatch.setenv(f"REDBROKER_{name.upper()}", given)
    assert getattr(Settings.load(), name) == value


def test_the_first_name_of_a_file_may_have_a_byte_order_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("\ufeffREDBROKER_PORT", "9093")
    assert Settings.load().port == 9093


def test_names_in_lower_case_work_too_unless_upper_case_overrides_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("redbroker_port", "9093")
    assert Settings.load().port == 9093
    monkeypatch.setenv("REDBROKER_PORT", "9094")
    monkeypatch.setenv("redbroker_version", "2")  # other programs use such names, too
    assert Settings.load().port == 9094


def test_without_its_value_a_worker_does_not_use_other_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", "")
    assert Settings.load().storage_url == "", "the engine rejects it"
    monkeypatch.setenv("REDBROKER_KEY_PREFIX", "")
    assert error().startswith("key_prefix = '' is wrong")


def test_a_time_without_a_known_unit_is_rejected() -> None:
    assert error(drain_ms="soon").endswith('such as "30s", "15m" or "7d", or a number of milliseconds.')
    assert error(offsets_retention_minutes="90s").endswith("expected a whole number.")


def test_a_wrong_word_lists_the_allowed_ones() -> None:
    assert error(log_level="loud") == "log_level = 'loud' is wrong: debug, info, warning or error."


@pytest.mark.parametrize("advertise", ["kafka", "kafka:", "kafka:port", ":9092", "::1:9092", "a b:9092"])
def test_an_advertised_address_without_host_or_port_is_rejected(advertise: str) -> None:
    assert error(advertise=advertise).endswith(
        "is wrong: HOST:PORT that clients connect to, for example kafka.example.com:9092."
    )


@pytest.mark.parametrize("advertise", ["kafka-1.example.com:9092", "[::1]:9092", "10.0.0.1:0"])
def test_an_advertised_address_has_a_host_and_a_port(advertise: str) -> None:
    assert Settings.load(advertise=advertise).advertise == advertise


def test_the_keys_of_two_clusters_cannot_overlap() -> None:
    message = (
        "key_prefix = 'rb-security' is wrong: it must not end with -security, because users and ACLs have such keys."
    )
    assert error(key_prefix="rb-security") == message


def test_names_of_certificates_may_contain_commas_and_spaces() -> None:
    settings = Settings(super_users="alice; User:bob; CN=on call,O=Acme;", http_client_subjects="CN=a,O=b; CN=c")
    assert settings.super_users == ("User:alice", "User:bob", "User:CN=on call,O=Acme")
    assert settings.http_client_subjects == ("CN=a,O=b", "CN=c")
    assert Settings(super_users="Smith, Al;bob").super_users == ("User:Smith, Al", "User:bob")
    assert Settings(super_users=r"CN=Smith\, Al,O=Acme").super_users == (r"User:CN=Smith\, Al,O=Acme",)
    assert "super_users = 5 is wrong" in error(super_users=5)
    assert error(super_users="alice,CN=bob,O=Acme").endswith("so write ; between names, and \\, in a name.")
