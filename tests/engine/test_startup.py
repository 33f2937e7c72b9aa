"""A process without an address starts no server of its own."""

import os
from pathlib import Path

import pytest

from redbroker import Connection, RedBroker, SettingsError
from tests.support.command import command, failure
from tests.support.servers import beside_dev

pytestmark = pytest.mark.slow

ADVICE = "No storage address is given; fix: set REDBROKER_STORAGE_URL to .* embedded:"


@pytest.fixture(autouse=True)
def no_address(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))


async def test_the_first_use_of_the_storage_fails_and_creates_nothing(tmp_path: Path) -> None:
    app = RedBroker()
    orders = app.topic("orders", value=str)
    async with app.test():
        await orders.send("tea")
    for opening in (app, app.lifespan(None), Connection()):
        with pytest.raises(SettingsError, match=ADVICE):
            await opening.__aenter__()
    assert not os.listdir(tmp_path)


def test_blocking_calls_and_commands_fail() -> None:
    with pytest.raises(SettingsError, match=ADVICE):
        RedBroker().queue("mails", value=str).blocking.send("hello")
    for words in ("topic list", "doctor"):
        assert "No storage address is given" in failure(1, *words.split())


def test_it_joins_a_server_in_the_default_folder_and_embedded_opens_that_data_later() -> None:
    with beside_dev():
        assert command("topic", "create", "orders").code == 0
    assert "No storage address is given" in failure(1, "topic", "list")
    assert "orders" in command("topic", "list", "--storage", "embedded:").out
