"""The connection of a command: logins, the errors of a wrong one, and workers that stop."""

import asyncio
import os
import signal
import socketserver
import threading
from typing import Any

import pytest

from redbroker.admin.remote import connection
from redbroker.admin.remote import log as remote_log
from redbroker.admin.remote.producer import PortProducer
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.quotas import make_overdrawn_error
from redbroker.client.remote import brokers, channel, login
from redbroker.engine.log.log import Read, ReadResult
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.errors import raises_code
from tests.support.servers import Server, free_port
from tests.support.teams import Commands, Teams
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", "OAUTHBEARER"])
def test_each_mechanism_logs_in_and_says_if_it_cannot(teams: Teams, mechanism: str) -> None:
    secret = teams.servers.issuer.token("alice") if mechanism == "OAUTHBEARER" else "alice-secret"
    address = f"sasl_plaintext://{teams.servers.addresses['sasl_plaintext']}"

    def alice(password: str) -> Commands:
        options = ("--mechanism", mechanism, "--password-file", teams.file("secret", password))
        name = () if mechanism == "OAUTHBEARER" else ("--user", "alice")
        return Commands(("--bootstrap-server", address, *name, *options))

    assert "User:alice does not have the permission Describe Topic" in alice(secret).error("consume b.x")
    wrong = alice("canary").error("topic list")
    assert "SASL_AUTHENTICATION_FAILED" in wrong and "canary" not in wrong


def test_a_certificate_logs_in(teams: Teams) -> None:
    own = teams.servers.authority.issue("svc")
    before = ("--bootstrap-server", teams.servers.addresses["mutual"], "--ca-file", str(teams.servers.authority.ca))
    assert "--cert-file" in Commands(before).error("topic list")
    known = Commands((*before, "--cert-file", str(own.cert), "--key-file", str(own.key)))
    assert "CN=svc" in known.error("consume b.x")


WRONG = {
    "{sasl_plaintext}": "needs a login; fix: add --user",
    "{sasl_ssl}": "or it needs TLS; fix: write ssl://",
    "{sasl_plaintext} {login}": "has no TLS; fix: if you trust the network, write sasl_plaintext://",
    "{sasl_ssl} {login}": "certificate that cannot be trusted",
    "{ssl} {login} {ca}": "The listener has no login",
    "{sasl_ssl} --user alice {ca}": "no terminal to ask for the password",
    "{sasl_ssl} --user alice --password-file canary {ca}": "the password file cannot be read",
    "{sasl_ssl} --password-file x": "a login needs a name",
    "{sasl_ssl} {login} --mechanism GSSAPI": "kafka_mechanism",
    "plaintext://{sasl_plaintext} {login}": "write sasl_plaintext://",
    "sasl_plaintext://{sasl_plaintext} {login} {ca}": "has no TLS",
    "127.0.0.1:{free}": "nothing listens there",
    "127.0.0.1:99999": "takes HOST:PORT",
    "alice:canary@127.0.0.1:1": "takes HOST:PORT",
    "redis://127.0.0.1:1": "for Redis, use --storage",
}


@pytest.mark.parametrize("options", WRONG)
def test_a_wrong_login_names_the_fix(teams: Teams, options: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.cli.login.TERMINAL", str(teams.folder / "missing"))
    names = {
        "login": f"--user alice --password-file {teams.file('right', 'alice-secret')}",
        "ca": f"--ca-file {teams.servers.authority.ca}",
        "free": free_port(),
        **teams.servers.addresses,
    }
    error = Commands(("--bootstrap-server", *options.format(**names).split())).error("topic list")
    assert WRONG[options] in error and "canary" not in error


def test_a_broker_that_closes_at_once_may_be_full() -> None:
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            error = Commands(("--bootstrap-server", f"127.0.0.1:{server.server_address[1]}")).error("topic list")
        finally:
            server.shutdown()
    assert "has closed the connection without a reason: it has too many connections, or" in error


def test_the_first_address_that_responds_is_used(teams: Teams) -> None:
    teams.user("alice", address=f"127.0.0.1:{free_port()},{teams.servers.addresses['sasl_ssl']}").out("topic list")


def test_the_server_may_follow_the_command_and_a_pipe_is_read_once(teams: Teams) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"alice-secret\n")
    os.close(writing)
    teams.redis.out("topic create a.old")
    alice = Commands(("--user", "alice", "--password-file", f"/dev/fd/{reading}"))
    alice.out(f"topic delete --bootstrap-server sasl_plaintext://{teams.servers.addresses['sasl_plaintext']} a.old -y")
    os.close(reading)
    teams.redis.out("produce logs --file", teams.file("lines", "other\ntool --bootstrap-server x\n"))
    assert teams.redis.out("consume logs --grep --bootstrap-server") == "tool --bootstrap-server x\n"


@pytest.mark.parametrize("line", ["streams list", "doctor", "config", "topic copy a b", "tier status"])
def test_what_needs_redis_says_so(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"127.0.0.1:{free_port()}"
    assert "works only over Redis" in Commands(("--bootstrap-server", address)).error(line)
    monkeypatch.setenv("REDBROKER_BOOTSTRAP_SERVER", address)
    assert "works only over Redis" in Commands().error(line), "it must not show the empty embedded storage"


def test_a_flag_for_redis_overrides_the_setting(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "choose one" in teams.user("alice").error("topic list --storage", teams.storage.url)
    assert "add --bootstrap-server" in command("--user", "alice", "topic", "list").err
    monkeypatch.setenv("REDBROKER_BOOTSTRAP_SERVER", f"127.0.0.1:{free_port()}")
    teams.redis.out("topic list")
    monkeypatch.setenv("REDBROKER_STORAGE_URL", teams.storage.url)
    Commands().out("queue list")
    assert "nothing listens there" in Commands().error("topic list")


def test_a_server_that_does_not_know_the_password_is_rejected(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    send = login._send

    async def with_another_signature(*words: Any) -> Any:
        response = await send(*words)
        if response.auth_bytes[:2] == b"v=":
            response.auth_bytes = b"v=AAAA"
        return response

    monkeypatch.setattr(login, "_send", with_another_signature)
    assert "does not know the password" in teams.user("alice").error("topic list")


def test_a_server_without_reports_is_named(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "CLIENT_ID", "another")  # so a worker lists only Kafka's APIs
    teams.user("alice").out("topic list")
    error = teams.user("alice").error("lag")
    assert "no worker of RedBroker." in error
    assert "The server does not have the API Report, so it is Apache Kafka" in error
    assert "older" not in error
    assert "update" not in error


def lose_responses(monkeypatch: pytest.MonkeyPatch, api: str, every: int) -> list[str]:
    """Lose the response to the first request of an API, and then to one of `every`."""
    ask = channel.Channel.ask
    asked = []

    async def unreliable(self: channel.Channel, name: str, /, *limit: float, **fields: Any) -> Any:
        response = await ask(self, name, *limit, **fields)
        if name == api:
            asked.append(name)
            if len(asked) % every == 1:
                raise ConnectionResetError
        return response

    monkeypatch.setattr(channel.Channel, "ask", unreliable)
    return asked


def test_records_are_stored_once_if_responses_are_lost(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    alice = teams.user("alice")
    lines = [f"key{number}:{number}" for number in range(200)]
    asked = lose_responses(monkeypatch, "produce", 2)
    file = teams.file("lines", "\n".join(lines))
    alice.out("produce a.once -k : --file", file)
    assert len(asked) >= 8
    teams.redis.out("produce a.same -k : --file", file)
    places = [
        sorted(each(r"consume -f %p:%o:%k:%s\n", name).lines) for each, name in ((alice, "a.once"), (alice, "a.same"))
    ]
    assert places[0] == places[1] and len(places[0]) == 200


def test_a_change_without_a_response_is_not_repeated(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = lose_responses(monkeypatch, "create_topics", 2)
    assert "The change may be stored" in teams.user("alice").error("topic create a.unsure")
    assert len(asked) == 1


def test_a_record_that_is_too_large_does_not_hide_what_is_stored(teams: Teams) -> None:
    alice = teams.user("alice")
    alice.out("topic create a.small -p 1 -c max.message.bytes=200")
    lines = [f"line {number}" for number in range(100)]
    error = alice.error(
        "produce a.small --file", teams.file("lines", "\n".join([*lines, os.urandom(300).hex(), "last"]))
    )
    assert "MESSAGE_TOO_LARGE" in error and "100 records stored. To continue with line 101" in error
    assert alice("consume a.small").lines == lines


def test_no_record_follows_one_that_the_worker_rejects(teams: Teams) -> None:
    """bob cannot see the configs, so only the worker knows them."""
    teams.redis.out("topic create state -p 1 -c cleanup.policy=compact")
    teams.user("admin").out("acl add bob --producer --topic state")
    lines = teams.file("lines", '{"key": "a", "value": "1"}\n{"value": "2"}\n{"key": "c", "value": "3"}\n')
    assert teams.user("bob").error("produce state -J --file", lines).endswith("continue with line 2: tail -n +2 FILE.")
    assert teams.redis.out("consume state") == "1\n"


def test_an_error_says_what_may_be_stored(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    alice = teams.user("alice")
    alice.out("topic create a.unknown")
    teams.bury("a.failed", "a.unknown", 3)
    monkeypatch.setattr(connection, "RETRY_S", 0)
    lose_responses(monkeypatch, "produce", 2)
    assert "Some records may be stored" in alice.error("produce a.unknown --file", teams.file("lines", "x\n"))
    lose_responses(monkeypatch, "produce", 2)
    assert "It may send up to 3 twice" in alice.error("dlq resend a.failed --all -y")


def test_quotas_slow_a_command_down(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = channel.Channel.ask
    rejected = set()

    async def limited(self: channel.Channel, name: str, /, *limit: float, **fields: Any) -> Any:
        """Returns the worker's own responses to a client above its quota, which would need a minute to get."""
        api = channel.load_api(name)
        if name not in ("produce", "create_topics") or name in rejected:
            return await ask(self, name, *limit, **fields)
        rejected.add(name)
        error = make_overdrawn_error() if name == "produce" else KafkaError(ErrorCode.THROTTLING_QUOTA_EXCEEDED)
        return api.error_response(channel._build_message(api.request, fields), error, api.high)

    monkeypatch.setattr(channel.Channel, "ask", limited)
    monkeypatch.setattr("redbroker.admin.remote.producer.RETRY_S", 0)
    teams.user("alice").out("produce a.slow --file", teams.file("lines", "x\n"))
    assert len(rejected) == 2 and teams.redis.out("consume a.slow") == "x\n"


async def test_another_worker_continues_if_one_hangs_or_is_killed(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert brokers.RESPONSE_S < connection.RETRY_S
    with WorkerProcess(valkey.url) as first, WorkerProcess(valkey.url) as second:
        addresses = ",".join(f"127.0.0.1:{each.wait_ready()}" for each in (first, second))
        async with ThroughPort.open(Settings(bootstrap_server=addresses), ADMIN_EXTENSIONS, str) as port:
            topic = await port.ensure_topic("orders")
            producer = PortProducer(port)
            await producer.send("orders", b"before", key=b"k", headers=())
            monkeypatch.setattr(brokers, "RESPONSE_S", 1.0)
            first.process.send_signal(signal.SIGSTOP)
            try:
                await producer.send("orders", b"hangs", key=b"k", headers=())
            finally:
                first.process.send_signal(signal.SIGCONT)  # now it appends its copy of the batch
            second.process.kill()
            await producer.send("orders", b"killed", key=b"k", headers=())
            bounds = await port.load_bounds(topic, range(topic.partitions))
    assert sum(each.high_watermark for each in bounds if not isinstance(each, KafkaError)) == 3


async def test_one_holder_marks_letters_and_only_those_that_exist(teams: Teams) -> None:
    settings = Settings(
        bootstrap_server=f"sasl_plaintext://{teams.servers.addresses['sasl_plaintext']}", kafka_username="alice"
    )
    async with ThroughPort.open(settings, ADMIN_EXTENSIONS, lambda: "alice-secret") as port:
        await port.ensure_topic("a.marked")
        producer = PortProducer(port)
        producer.send_nowait("a.marked", b"v", key=None, headers=(), partition=1)
        await producer.flush()

        async def mark(holder: str, *offsets: int, **fields: Any) -> Any:
            letters = [{"partition": 1, "offset": each} for each in offsets]
            return await port.connection.ask("mark_resent", topic="a.marked", holder=holder, letters=letters, **fields)

        assert (await mark("first")).wait_ms == 0 < (await mark("second", 0)).wait_ms
        assert await port.connection.load_report(catalog.TOPIC_RESENT, "a.marked") == [""] * 4
        await mark("first", release=True)
        assert (await mark("second", -1, 0, 1, 2**62)).wait_ms == 0
        assert await port.connection.load_report(catalog.TOPIC_RESENT, "a.marked") == ["", "0-0", "", ""]
        assert (await mark("second", *range(1_001))).error_code == ErrorCode.INVALID_REQUEST
        for ranges in ([(4, 0, 1)], [(0, -1, 1)], [(1, 0, 1)] * 2):
            with raises_code(ErrorCode.INVALID_REQUEST):
                await port.connection.load_report(catalog.TOPIC_COUNTS, "a.marked", ranges)
        with raises_code(ErrorCode.UNSUPPORTED_VERSION):
            await port.connection.load_report(catalog.Report("topic.later"), "a.marked")


async def test_a_reader_waits_at_the_worker_until_a_record_arrives(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_log, "WAIT_S", 600)
    settings = Settings(
        bootstrap_server=f"sasl_plaintext://{teams.servers.addresses['sasl_plaintext']}", kafka_username="alice"
    )
    async with (
        ThroughPort.open(settings, ADMIN_EXTENSIONS, lambda: "alice-secret") as port,
        ThroughPort.open(settings, ADMIN_EXTENSIONS, lambda: "alice-secret") as other_port,
    ):
        await port.ensure_topic("a.awaited")
        await other_port.ensure_topic("a.awaited")
        read = Read(port.get_topics()["a.awaited"], 0, 0, 1_000)
        [result] = await port.read([read], max_bytes=1_000)
        assert isinstance(result, ReadResult)
        waiting = asyncio.create_task(port.wait([(read, result)], timeout_s=600))
        producer = PortProducer(other_port)
        for partition in (1, 0):
            assert not waiting.done()
            producer.send_nowait("a.awaited", b"v", key=None, headers=(), partition=partition)
            await producer.flush()
        await waiting
