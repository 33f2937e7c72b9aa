"""The ACL of RedBroker's Redis user has what the code needs, and a missing right is reported before a script runs."""

import ast
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import redbroker.engine
from redbroker import Consumer, KafkaError, Producer
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis import permissions
from redbroker.engine.redis.permissions import COMMAND_IN_SCRIPT, SCRIPT_COMMANDS, format_acl_rules
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.redis.permissions import format_voter_rules
from redbroker.settings.config import Settings
from tests.support.clusters import a_master
from tests.support.command import command
from tests.support.lua_files import list_lua_files
from tests.support.servers import Server

pytestmark = pytest.mark.slow


ENGINE = Path(redbroker.engine.__file__).parent
FEATURES = ENGINE.parent / "features"
SENDING_FOLDERS = (ENGINE, *(FEATURES / name for name in ("jobs/storage", "streams/storage", "tier", "quorum")))
VOTER_FOLDER = FEATURES / "quorum"
SKIPPED = ("embedded.py", "exposure.py", "permissions.py")
"""The first one has a server without an ACL. The others name commands, and do not send them."""
NOT_SENT = {"ACL SETUSER", "AUTH", "CONFIG GET", "CONFIG SET", "KEYS"}
"""AUTH needs no right, CONFIG GET is sent only if it is allowed, and the others are words in messages."""


def commands_of(server: Server) -> set[str]:
    names = {name.decode().upper().replace("|", " ") for name in server.command("COMMAND", "LIST")}
    return names | {f"{name} {word.upper()}" for name, word in subcommands(server)}


def subcommands(server: Server) -> Iterator[tuple[str, str]]:
    for container in ("CLIENT", "CLUSTER", "CONFIG", "MEMORY", "SCRIPT", "ACL"):
        for reply in server.command("COMMAND", "INFO", container)[0][9]:
            yield container, reply[0].decode().partition("|")[2]


def sent_by_python(*, voters: bool = False) -> Iterator[str]:
    """Upper-case words next to each other in calls and tuples, alone and in pairs: `CLUSTER`, `SLOTS`."""
    for path in itertools.chain.from_iterable(folder.rglob("*.py") for folder in SENDING_FOLDERS):
        if path.name in SKIPPED or "memory" in path.parts or voters != (path.parent == VOTER_FOLDER):
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            parts = node.args if isinstance(node, ast.Call) else node.elts if isinstance(node, ast.Tuple) else []
            texts = [part.value if isinstance(part, ast.Constant) else None for part in parts]
            words = [text.decode() if isinstance(text, bytes) else text for text in texts]
            for word, following in itertools.pairwise([*words, None]):
                if isinstance(word, str) and re.fullmatch("[A-Z]+", word):
                    yield word
                    yield f"{word} {following}"


async def test_the_acl_has_every_command_in_the_code(valkey: Server) -> None:
    """A script names its commands as constants. Only `commit_task` gets them from Python."""
    calls = sum(len(re.findall(r"redis\.p?call\(", path.read_text())) for path in list_lua_files())
    named = sum(len(re.findall(r"redis\.p?call\(\s*'[A-Z]+'", path.read_text())) for path in list_lua_files())
    assert calls == named + 1
    in_scripts = set(COMMAND_IN_SCRIPT.findall("".join(path.read_text() for path in list_lua_files())))
    assert in_scripts == set(SCRIPT_COMMANDS.split())
    known = commands_of(valkey)
    allowed = {
        rule[1:].upper().replace("|", " ") for rule in format_acl_rules("rb", worker=True).split() if rule[0] == "+"
    }
    assert allowed <= known
    containers = {name.partition(" ")[0] for name in known if " " in name}
    needed = {word for word in sent_by_python() if word in known} - containers - NOT_SENT
    assert {"XRANGE", "CLUSTER SLOTS", "WAIT"} <= needed
    assert (needed | in_scripts) - allowed == {"FCALL", "FUNCTION LOAD"}  # only for redis/service/


async def test_voters_have_every_command_in_their_code(valkey: Server) -> None:
    known = commands_of(valkey)
    allowed = {rule[1:].upper().replace("|", " ") for rule in format_voter_rules().split() if rule[0] == "+"}
    assert allowed <= known
    containers = {name.partition(" ")[0] for name in known if " " in name}
    needed = {word for word in sent_by_python(voters=True) if word in known} - containers
    assert {"REPLICAOF", "CLIENT KILL"} <= needed
    # parts of commands and messages; PING is for voters, and MONITOR for Sentinel
    words = {"FAILOVER", "GET", "SET", "TYPE", "COPY", "PING", "MONITOR"}
    assert needed - words <= allowed


async def test_apps_cannot_read_the_users_of_the_kafka_port() -> None:
    assert "~x:* ~x-security:* %R~rb-copies* resetchannels &x:* -@all" in format_acl_rules("x", worker=True)
    assert "~x:* %R~rb-copies* resetchannels &x:* -@all" in format_acl_rules("x", worker=False)
    assert "config" not in format_acl_rules("x", worker=True), "CONFIG GET returns the passwords of Redis"


@pytest.mark.parametrize(
    ("rule", "named"),
    [
        ("-xtrim", r"\+xtrim"),
        ("-eval", r"\+eval"),
        ("resetkeys", r"~rb:\*"),
        ("resetchannels", r"&rb:\*"),
        ("-@all +ping +eval +info", r"\+del .* and \d+ more"),
    ],
)
async def test_a_missing_right_is_named_before_anything_is_written(redis7: Server, rule: str, named: str) -> None:
    printed = command("doctor", "--redis-acl", "app").out.split()
    redis7.command(*printed, ">secret", *rule.split())
    try:
        with pytest.raises(StorageError, match=named) as raised:
            async with open_engine(Settings(storage_url=f"redis://redbroker-app:secret@{redis7.address}")):
                pass
        assert raised.value.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        assert "redbroker doctor --redis-acl" in raised.value.message
        assert redis7.command("DBSIZE") == 0
    finally:
        redis7.command("ACL", "DELUSER", "redbroker-app")


async def test_an_app_checks_redis_without_a_command_that_its_user_may_not_run() -> None:
    with Server() as server:
        server.command(*command("doctor", "--redis-acl", "app").out.split(), ">secret")
        url = f"redis://redbroker-app:secret@{server.address}"
        with pytest.raises(KafkaError, match=r"appendonly is no: .* let an administrator run CONFIG SET appendonly"):
            await Producer(url, storage_disposable=False).__aenter__()
        assert server.command("ACL", "LOG") == []


async def test_managed_services_may_remove_all_administrative_commands() -> None:
    """These are all commands that ElastiCache, MemoryDB, Memorystore or Aiven remove from a single server."""
    removed = (
        "ACL", "BGREWRITEAOF", "BGSAVE", "CLIENT", "CLUSTER", "COMMAND", "CONFIG", "DEBUG", "FAILOVER", "LASTSAVE",
        "MIGRATE", "MODULE", "MONITOR", "OBJECT", "PSYNC", "REPLICAOF", "SAVE", "SHUTDOWN", "SLAVEOF", "SYNC",
    )  # fmt: skip
    options = [word for name in removed for word in ("--rename-command", name, "")]
    with Server(*options) as server:  # like MemoryDB, it has neither an append-only file nor a replica
        async with (
            Producer(server.url, storage_disposable=False) as producer,
            Consumer("orders", storage=server.url) as consumer,
        ):
            await producer.send("orders", b"1")
            assert (await anext(aiter(consumer))).value == b"1"


async def test_a_replica_without_the_same_user_is_reported() -> None:
    """Redis does not copy users. After a failover, no process could log in."""
    with a_master() as (master, replica):
        rules = command("doctor", "--redis-acl", "app").out.split()
        master.command(*rules, ">secret")
        settings = Settings(storage_url=f"redis://redbroker-app:secret@{master.address}")

        async def findings() -> list[str]:
            async with open_engine(settings) as engine:
                return [finding.sentence for finding in engine.findings if finding.server == replica.address]

        assert any("rejects the Redis user of its master" in each for each in await findings())
        replica.command(*rules, ">secret", "-xadd")
        assert "on this replica, the Redis user lacks +xadd" in await findings()
        replica.command("ACL", "SETUSER", "redbroker-app", "+xadd")
        assert not any("user" in each for each in await findings())


@pytest.mark.parametrize("probe", ["return 'no INFO here.'", "return redis.error_reply('ERR unknown command INFO')"])
async def test_a_further_master_whose_scripts_cannot_run_info_is_refused(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, probe: str
) -> None:
    """The storage asks one master whether it is a service. This probe is the later one, which asks all."""
    monkeypatch.setattr(permissions, "INFO_PROBE", probe)
    with pytest.raises(StorageError, match=r"does not let scripts run INFO \(.*INFO.*; fix: start again"):
        async with open_engine(Settings(storage_url=valkey.url)):
            pass
