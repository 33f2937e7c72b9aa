"""How values of settings are read and checked."""

from pathlib import Path

import pytest

from redbroker.settings.config import Settings, SettingsError


@pytest.mark.parametrize(
    ("name", "given", "value"),
    [
        ("port", "9093", 9093),
        ("port", 9093.0, 9093),
        ("port", "9093.0", 9093),
        ("compaction_cpu_share", "0.5", 0.5),
        ("compaction_cpu_share", 1, 1.0),
        ("storage_disposable", "True", True),
        ("storage_disposable", "0", False),
        ("storage_disposable", "y", True),
        ("acls", None, None),
        ("rack", "a", "a"),
        ("console", "read", "read"),
        ("tls_key_file", "key.pem", Path("key.pem")),
        ("tls_key_file", Path("key.pem"), Path("key.pem")),
        ("tls_key_file", "~/key.pem", Path.home() / "key.pem"),
        ("listeners", "a=ssl://:1 b=ssl://:2", ("a=ssl://:1", "b=ssl://:2")),
        ("listeners", ["a=ssl://:1"], ("a=ssl://:1",)),
        ("super_users", '["ann", "CN=x,O=y"]', ("User:ann", "User:CN=x,O=y")),
        ("super_users", "['ann']", ("User:ann",)),
        ("host", "[::]", "::"),
    ],
)
def test_a_value_gets_the_type_of_its_setting(name: str, given: object, value: object) -> None:
    read = getattr(Settings(**{name: given}), name)
    assert read == value
    assert type(read) is type(value)


@pytest.mark.parametrize(
    ("name", "given", "reason"),
    [
        ("port", "kafka", "expected a whole number"),
        ("port", 1.5, "expected a whole number"),
        ("port", True, "expected a whole number"),
        ("port", None, "expected a whole number"),
        ("port", -1, "the minimum is 0"),
        ("port", 65536, "the maximum is 65535"),
        ("compaction_cpu_share", "much", "expected a number"),
        ("compaction_cpu_share", 0, "expected more than 0"),
        ("compaction_cpu_share", "nan", "expected more than 0"),
        ("storage_disposable", "maybe", "expected true or false"),
        ("rack", 5, "expected a text"),
        ("key_prefix", "rb\n", "Prefix of every Redis key: at most 32 letters, digits, '.', '_' and '-'"),
        ("console", "all", "expected off, read or write"),
        ("listeners", 5, "expected a list of texts"),
        ("super_users", "[ann]", 'expected a list such as ["a", "b"], or no brackets'),
        ("host", "0.0.0.0:9092", "expected an address without a port, such as 0.0.0.0; the port is another setting"),
        ("advertise", "$HOST:9092", "HOST:PORT that clients connect to, for example kafka.example.com:9092"),
    ],
)
def test_a_wrong_value_is_rejected(name: str, given: object, reason: str) -> None:
    with pytest.raises(SettingsError) as raised:
        Settings(**{name: given})
    assert str(raised.value) == f"{name} = {given!r} is wrong: {reason}."


def test_secrets_are_not_shown() -> None:
    settings = Settings(storage_url="redis://:secret@localhost", rack="a")
    assert ":secret" not in repr(settings)
    assert "rack='a'" in repr(settings)
    with pytest.raises(SettingsError, match=r"^storage_url is wrong: expected a text\.$"):
        Settings(storage_url=["secret"])


def test_settings_do_not_change() -> None:
    settings = Settings(port=1)
    with pytest.raises(AttributeError, match="port cannot be changed"):
        settings.port = 2
    assert settings.model_copy(update={"port": 2}).port == 2
    assert settings.port == 1


def test_another_process_can_read_them() -> None:
    settings = Settings(tls_key_file="key.pem", super_users="alice;bob", replicas=2)
    assert Settings(**settings.model_dump()) == settings
