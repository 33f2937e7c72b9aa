"""Programs find the password of a local cluster, but only their own user's, and only if they have none."""

import os
from pathlib import Path

import pytest

from redbroker.engine.redis.connection import open_connection
from redbroker.engine.redis.local_password import ensure_password, link_password, password_for, unlink_password
from redbroker.engine.redis.target import Access, parse_target
from redbroker.engine.storage import Address, StorageError
from redbroker.settings.config import Settings
from tests.support.servers import Server

VOTERS = (Address("127.0.0.1", 1), Address("127.0.0.1", 2))
URL = "redis+voters://127.0.0.1:1,127.0.0.1:2"


@pytest.fixture
def password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The password of a cluster whose second voter has a link."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    ensure_password(file := tmp_path / "password")
    link_password(file, [2])
    return file.read_text()


def test_the_password_belongs_to_the_port_while_the_cluster_runs(password: str, tmp_path: Path) -> None:
    ensure_password(tmp_path / "password")
    assert len(password) == 32
    assert password_for(VOTERS) == password
    assert password_for([Address("10.0.0.1", 2), VOTERS[0]]) == ""
    unlink_password([1, 2])
    assert password_for(VOTERS) == ""


def test_what_the_user_gives_is_used(password: str, tmp_path: Path) -> None:
    found = parse_target(Settings(storage_url=URL))
    assert (found.access.password, found.seed_access.password) == (password, password)
    assert parse_target(Settings(storage_url=URL), find_password=False).access.password == ""
    (own := tmp_path / "own").write_text("own")
    for settings in (
        Settings(storage_url=URL.replace("//", "//:own@")),
        Settings(storage_url=URL, storage_voters_password_file=own),
    ):
        target = parse_target(settings)
        assert password not in (target.access.password, target.seed_access.password)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a file of another user")
def test_a_link_of_another_user_does_not_choose_what_is_sent(password: str, tmp_path: Path) -> None:
    [link] = tmp_path.glob("*.password")
    os.lchown(link, 65534, 65534)
    assert password_for(VOTERS) == ""


async def test_a_server_without_a_password_accepts_one_that_was_found(valkey: Server) -> None:
    address = Address("127.0.0.1", valkey.port)
    connection = await open_connection(address, Access(password="x", optional=True), timeout_s=5)
    connection.abort(ConnectionError("done"))
    with pytest.raises(StorageError, match="has no password for the default user"):
        await open_connection(address, Access(password="x"), timeout_s=5)
