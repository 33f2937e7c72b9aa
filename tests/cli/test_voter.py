"""`redbroker voter`: TLS, passwords and limited permissions between all parts, and errors at the start."""

import asyncio
import json
import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from redbroker import Producer
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.storage import StorageError
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.command import command, own_process
from tests.support.quorum import COPY_OPTIONS, Quorum, Voter, a_quorum
from tests.support.servers import Server, free_port, redis_binary, wait_until
from tests.support.tools import need

pytestmark = pytest.mark.slow


PASSWORD = "of-all-parts"


class SecureCopy(Server):
    """A Redis server with TLS only. Its users have the permissions that `redbroker doctor --redis-acl` prints."""

    def __init__(self, *options: str, authority: Authority, binary: str | None) -> None:
        super().__init__(binary=binary, password="of-an-administrator")
        server = authority.issue("redis", "127.0.0.1")
        tls = {
            "port": "0",
            "tls-port": str(self.port),
            "tls-replication": "yes",
            "tls-auth-clients": "no",
            "tls-cert-file": str(server.cert),
            "tls-key-file": str(server.key),
            "tls-ca-cert-file": str(authority.ca),
            "masteruser": "replica",
            "masterauth": PASSWORD,
        }
        users = [f"replica on >{PASSWORD} +psync +replconf +ping"]
        for kind in ("voter", "worker"):
            _, _, user, *rules = command("doctor", "--redis-acl", kind).out.split()
            users.append(f"{user} >{PASSWORD} {' '.join(rules)}")
        self.options = (*options, *(word for name, value in tls.items() for word in (f"--{name}", value)))
        self.options += tuple(word for user in users for word in ("--user", *user.split()))


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("secure"))


@pytest.fixture(scope="module")
def quorum(authority: Authority) -> Iterator[Quorum]:
    """A quorum with TLS, passwords and limited permissions between all parts."""
    need("redis-server")
    file = authority.folder / "password"
    file.write_text(PASSWORD)
    voter = authority.issue("voter", "127.0.0.1")
    login = {
        "storage_username": "redbroker-voter",
        "storage_password_file": str(file),
        "storage_voters_password_file": str(file),
        "storage_tls_ca_file": str(authority.ca),
        "tls_cert_file": str(voter.cert),
        "tls_key_file": str(voter.key),
    }
    with a_quorum(new_copy=partial(SecureCopy, authority=authority), binary=redis_binary(), login=login) as running:
        yield running


@pytest.fixture(scope="module")
def copied_voter(quorum: Quorum) -> Iterator[Voter]:
    """A voter with a copy of the folder of another one."""
    original = quorum.voters[0]
    voter = Voter(**original.settings)
    voter.directory.mkdir()
    shutil.copy(original.directory / "voter.json", voter.directory)
    yield voter.start(wait=False)
    voter.close()


def as_worker(quorum: Quorum) -> Settings:
    """The settings of a worker: its Redis user has other permissions."""
    return quorum.settings.model_copy(update={"storage_username": "redbroker"})


def test_workers_report_the_permissions_that_voters_make_necessary(quorum: Quorum, copied_voter: Voter) -> None:
    async def findings() -> list[str]:
        async with open_engine(as_worker(quorum)) as engine:
            return [finding.sentence for finding in engine.findings]

    master = quorum.master()
    replica = quorum.replicas()[0]
    for server, wrong, right in ((master, "-role", "+role"), (master, "resetkeys ~rb:*", "%R~rb-copies*")):
        server.command("ACL", "SETUSER", "redbroker", *wrong.split())
        with pytest.raises(StorageError, match=f"lacks permissions on {server.address}: {re.escape(right)}"):
            asyncio.run(findings())
        server.command("ACL", "SETUSER", "redbroker", right, "~rb-security:*")
    replica.command("ACL", "SETUSER", "redbroker", "-role")
    assert "on this replica, the Redis user lacks +role" in asyncio.run(findings())
    replica.command("ACL", "SETUSER", "redbroker", "+role")


def test_voters_report_the_permissions_that_they_lack(quorum: Quorum) -> None:
    """Otherwise the first failover would show it."""
    replica = quorum.replicas()[0]
    replica.command("ACL", "SETUSER", "redbroker-voter", "-replicaof")
    replica.command("CLIENT", "KILL", "USER", "redbroker-voter")
    sentence = f"The Redis user of this voter may not run REPLICAOF on {replica.address}"
    wait_until(lambda: any(sentence in voter.log() for voter in quorum.voters))
    replica.command("ACL", "SETUSER", "redbroker-voter", "+replicaof")


def test_a_failover_needs_only_the_printed_permissions(quorum: Quorum) -> None:
    master = quorum.master()
    for server in quorum.shards[0]:
        server.command("ACL", "LOG", "RESET")

    settings = as_worker(quorum).model_dump().items()
    shared = {name: value for name, value in settings if "storage" in name and value != getattr(Settings(), name)}

    async def write() -> None:
        async with Producer(**shared) as producer:
            await producer.send("secure", b"1")
            await asyncio.to_thread(master.kill)
            await producer.send("secure", b"2")

    asyncio.run(write())
    wait_until(lambda: len(quorum.state().shards[0].in_sync) == 2, what="the other copy follows the new master")
    master.start()
    quorum.wait_in_sync()
    assert [entry for server in quorum.shards[0] for entry in server.command("ACL", "LOG")] == []


def test_a_copied_folder_is_reported(quorum: Quorum, copied_voter: Voter) -> None:
    sentence = f"It looks for voter 1 at {quorum.voters[0].address}. fix: if --data-dir is a copy"
    wait_until(lambda: sentence in copied_voter.log(), what="it is reported after some seconds")


def test_a_voter_starts_only_if_others_cannot_misuse_it(tmp_path: Path) -> None:
    words = ("--host", "0.0.0.0", "--port", str(free_port()), "--data-dir", str(tmp_path))
    reply = own_process("voter", *words, log_format="json")
    assert reply.code == 1
    assert "without a password" in json.loads(reply.err)["event"]
    for words, sentence in (
        (("--storage", "rediss+voters://a"), "tls_cert_file is not set"),
        (("--storage", "redis://a"), "does not name voters"),
        (("--check",), "does not reply"),
    ):
        result = command("voter", "--port", str(free_port()), *words)
        assert result.code
        assert sentence in result.err


def test_a_health_check_needs_the_password(quorum: Quorum, monkeypatch: pytest.MonkeyPatch) -> None:
    voter = quorum.voters[0]
    for name, value in voter.settings.items():
        monkeypatch.setenv(f"REDBROKER_{name.upper()}", value)
    assert command("voter", "--port", str(voter.port), "--check").code == 0


def test_init_uses_all_settings_of_the_storage(
    quorum: Quorum, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    voter = Voter(**quorum.voters[0].settings)
    copy = SecureCopy(*COPY_OPTIONS, authority=authority, binary=redis_binary())
    for name, value in voter.settings.items():
        if name.startswith("storage_"):
            monkeypatch.setenv(f"REDBROKER_{name.upper()}", value)
    words = ("cluster", "init", "--copies-min", "1", "--voters", voter.address, "--shard", copy.address)
    try:
        with copy:
            voter.start()
            created = command(*words)
            assert created.code == 0, created.err
            assert f"REDBROKER_STORAGE_URL=rediss+voters://{voter.address}" in created.out
            monkeypatch.delenv("REDBROKER_STORAGE_URL")
            assert "exists already" in command(*words).out
            monkeypatch.delenv("REDBROKER_STORAGE_TLS_CA_FILE")
            assert f"try --voters rediss+voters://{voter.address}" in command(*words).err
    finally:
        voter.close()
