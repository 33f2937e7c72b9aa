"""A failed start has no password in its log, its errors, or their local variables, which error trackers send."""

import asyncio
import logging
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

import redbroker
from redbroker import Admin, Avro, Connection, Consumer, KafkaError, Producer, RedBroker, SettingsError, blocking
from redbroker.base.tracebacks import list_linked_errors
from redbroker.client.remote.channel import Channel
from tests.support.command import command
from tests.support.servers import Server

pytestmark = pytest.mark.slow

SECRET = "zq7xk9wv2jh5"
PACKAGE = str(Path(redbroker.__file__).parent)
AWAY = "127.0.0.1:1"


@pytest.fixture(scope="module")
def addresses() -> Iterator[dict[str, str]]:
    """A server that rejects the login, and one that repeats it in its error."""
    with Server() as rejecting, Server("--rename-command", "AUTH", "LOGIN") as repeating:
        rejecting.command("ACL", "SETUSER", "default", "resetpass", ">another")
        rejecting.password = "another"
        yield {"rejecting": str(rejecting.address), "repeating": str(repeating.address), "away": AWAY}


@pytest.fixture(autouse=True)
def quick_failures(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_START_MS", "0")
    caplog.set_level(logging.DEBUG)


def find_leaks(error: BaseException, log: pytest.LogCaptureFixture) -> list[str]:
    """Return where the secret is: in the log, or in an error that was raised or logged, or in our variables."""
    logged_errors = [record.exc_info[1] for record in log.records if record.exc_info and record.exc_info[1]]
    texts = [("the log", log.text)]
    for linked_error in [linked for first in (error, *logged_errors) for linked in list_linked_errors(first)]:
        texts.append((type(linked_error).__name__, f"{linked_error} {linked_error!r}"))
        for frame, _ in traceback.walk_tb(linked_error.__traceback__):
            if frame.f_code.co_filename.startswith(PACKAGE):
                texts += [(f"{frame.f_code.co_name}.{name}", repr(value)) for name, value in frame.f_locals.items()]
    return [place for place, text in texts if SECRET in text]


async def enter(context: Any) -> None:
    async with context:
        pass


def start_service(url: str, **settings: Any) -> None:
    app = RedBroker(url, **settings)
    app.topic("orders", value=str).subscribe(group="billing")(lambda order: None)
    asyncio.run(enter(app.lifespan()))


def send_from_script(url: str, **settings: Any) -> None:
    RedBroker(url, **settings).topic("orders", value=str).blocking.send("tea")


ENTRIES: dict[str, Callable[..., object]] = {
    "lifespan": start_service,
    "blocking.send": send_from_script,
    "Producer": lambda url, **settings: asyncio.run(enter(Producer(url, **settings))),
    "Consumer": lambda url, **settings: asyncio.run(enter(Consumer("orders", storage=url, **settings))),
    "Admin": lambda url, **settings: asyncio.run(enter(Admin(url, **settings))),
    "Connection": lambda url, **settings: asyncio.run(enter(Connection(url, **settings))),
    "blocking.Producer": lambda url, **settings: blocking.Producer(url, **settings).open(),
}
FAILING_URLS = [
    "redis://shop:{secret}@{rejecting}",
    "redis://{rejecting}?password={secret}",
    "redis://:{secret}@{repeating}",
    "redis://:{secret}@{away}",
    "redis+sentinel://{rejecting}/main?sentinel_password={secret}",
    "redis://{away}/{secret}",
    "redis://{away}?{secret}",
    "redis://shop:{secret}:1",
    "rediss://{away}?ssl_password={secret}&ssl_certfile=/missing",
    "kafka://shop:{secret}@{away}",
    "kafka://{away}/{secret}",
    "{secret}",
]


class Provider:
    def get_credentials(self) -> tuple[str, str]:
        return "shop", SECRET


@pytest.mark.parametrize("url", FAILING_URLS)
def test_a_url_that_fails(url: str, addresses: dict[str, str], caplog: pytest.LogCaptureFixture) -> None:
    url = url.format(secret=SECRET, **addresses)
    for name, entry in ENTRIES.items():
        with pytest.raises((KafkaError, SettingsError)) as failure:
            entry(url)
        assert not find_leaks(failure.value, caplog), name
    result = command("topic", "list", "--storage", url)
    assert result.code and SECRET not in result.out + result.err


@pytest.mark.parametrize(
    "settings",
    [
        {"key_prefx": "shop"},
        {"storage_timeout_ms": "soon"},
        {"key_prefix": f"redis://:{SECRET}@{AWAY}"},
        {"sasl_password": SECRET},
        {"schema_registry_url": f"https://shop:{SECRET}"},
        {"schema_registry_url": f"https://{AWAY}?token={SECRET}"},
        {"storage_password_file": SECRET},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_a_wrong_setting(settings: dict[str, Any], addresses: dict[str, str], caplog: pytest.LogCaptureFixture) -> None:
    login = "" if "storage_password_file" in settings else f":{SECRET}@"
    for name, entry in ENTRIES.items():
        with pytest.raises((KafkaError, SettingsError)) as failure:
            entry(f"redis://{login}{addresses['rejecting']}", **settings)
        assert not find_leaks(failure.value, caplog), name


@pytest.mark.parametrize("source", ["storage_password_file", "credential_provider"])
def test_a_rejected_password_from_outside_the_url(
    source: str, addresses: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "password"
    file.write_text(SECRET)
    settings = {source: Provider() if source == "credential_provider" else file}
    with pytest.raises(KafkaError, match="rejected") as failure:
        start_service(f"redis://{addresses['rejecting']}", **settings)
    assert not find_leaks(failure.value, caplog)


@pytest.mark.parametrize("mechanism", ["PLAIN", "OAUTHBEARER", "SCRAM-SHA-512"])
@pytest.mark.parametrize("error_class", [EOFError, RuntimeError])
def test_a_failed_login_at_the_kafka_port(
    mechanism: str,
    error_class: type[Exception],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def ask(name: str, **fields: Any) -> Any:
        if name == "sasl_authenticate":
            raise error_class
        return Mock(error_code=0)

    channel = Mock(ask=ask, load_api_versions=AsyncMock(), versions={})
    monkeypatch.setattr(Channel, "open", AsyncMock(return_value=channel))
    file = tmp_path / "password"
    file.write_text(SECRET)
    settings = {"kafka_username": "shop", "kafka_password_file": file, "kafka_mechanism": mechanism}
    with pytest.raises(KafkaError if error_class is EOFError else RuntimeError) as failure:
        ENTRIES["Producer"](f"kafka+sasl_plaintext://{AWAY}", **settings)
    channel.load_api_versions.assert_awaited()
    assert not find_leaks(failure.value, caplog)


async def test_an_unreachable_schema_registry(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(valkey.url, schema_registry_url=f"http://shop:{SECRET}@{AWAY}/{SECRET}", max_block_ms=500)
    orders = app.topic("orders", value=str, value_schema=Avro('"string"'))
    async with app:
        with pytest.raises(KafkaError, match=f"registry http://{AWAY} ") as failure:
            await orders.send("tea")
    assert not find_leaks(failure.value, caplog)


def test_a_url_without_its_flag() -> None:
    result = command("topic", "list", f"redis://:{SECRET}@{AWAY}")
    assert "unexpected extra argument" in result.err and SECRET not in result.err
