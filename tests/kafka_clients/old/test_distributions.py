"""The old clients that Debian and Ubuntu ship log in, send, read in a group, and commit.

`make test-kafka-clients` runs them.
"""

import asyncio
import functools
import logging
import subprocess
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from redbroker.broker.audit import Event
from redbroker.broker.server import Server
from tests.support.certificates import Authority
from tests.support.logins import PASSWORD, login_required
from tests.support.tools import need

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(900)]

HERE = Path(__file__).parent
TOPIC = "orders"
KAFKA_PYTHON = "kafka-python==2.0.2"
PYTHON_CLIENTS = [KAFKA_PYTHON, *(f"confluent-kafka=={version}" for version in ("1.8.2", "2.0.2", "2.3.0"))]
"""Each wheel of confluent-kafka contains librdkafka in the same version."""
SHOPIFY_SARAMA = "github.com/Shopify/sarama@v1.38.1"
"""It logs in with bare tokens. By default it commits with OffsetCommit version 1, which Kafka 4 has removed."""
IBM_SARAMA = "github.com/IBM/sarama@v1.41.0"

Installer = Callable[[str], list[str]]
"""Installs a client, and returns the command that runs it."""


def run(*words: str | Path, folder: Path | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=300, check=False)


def prepare(*words: str | Path, folder: Path | None = None) -> None:
    done = run(*words, folder=folder)
    assert done.returncode == 0, (done.stdout + done.stderr)[-3_000:]


@pytest.fixture(scope="module")
def python_client(tmp_path_factory: pytest.TempPathFactory) -> Installer:
    prefix = tmp_path_factory.mktemp("python") / "3.9"
    prepare(need("micromamba"), "create", "-y", "-p", prefix, "-c", "conda-forge", "python=3.9", "pip")
    python = str(prefix / "bin/python")

    @functools.cache
    def install(requirement: str) -> list[str]:
        folder = tmp_path_factory.mktemp("client")
        prepare(python, "-m", "pip", "install", "--only-binary=:all:", "--target", folder, requirement)
        return ["env", f"PYTHONPATH={folder}", python, str(HERE / "exchange.py"), requirement]

    return install


@pytest.fixture(scope="module")
def sarama(tmp_path_factory: pytest.TempPathFactory) -> Installer:
    go = need("go")

    @functools.cache
    def install(module: str) -> list[str]:
        folder = tmp_path_factory.mktemp("sarama")
        source = (HERE / "exchange.go").read_text()
        (folder / "main.go").write_text(source.replace("github.com/IBM/sarama", module.partition("@")[0]))
        prepare(go, "mod", "init", "exchange", folder=folder)
        prepare(go, "get", module, "github.com/xdg-go/scram@v1.4.1", folder=folder)
        prepare(go, "build", "-mod=mod", folder=folder)
        return [str(folder / "exchange")]

    return install


@pytest.fixture
async def server(valkey: Any) -> AsyncIterator[Server]:
    async with login_required(valkey.url, super_users="alice") as server:
        yield server


async def exchange(
    command: list[str], server: Server, mechanism: str, option: str, password: str = PASSWORD
) -> subprocess.CompletedProcess[str]:
    """Run a client. `option` is the file of the CA for the Python clients, and the version of Kafka for sarama."""
    return await asyncio.to_thread(run, *command, f"127.0.0.1:{server.port}", TOPIC, mechanism, password, option)


def assert_served(done: subprocess.CompletedProcess[str], server: Server) -> None:
    assert done.stdout == "hello\n", done.stderr[-3_000:]
    assert "unsupported_version" not in server.metrics.connections_closed
    assert set(server.metrics.get_request_stats("OffsetCommit").by_error) == {0}


def find_advice(caplog: pytest.LogCaptureFixture) -> str:
    [warning] = [
        record.getMessage()
        for record in caplog.records
        if record.name == "redbroker.broker.request_context" and record.levelno == logging.WARNING
    ]
    return warning


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
@pytest.mark.parametrize("requirement", PYTHON_CLIENTS)
async def test_a_python_client_works(
    python_client: Installer, server: Server, requirement: str, mechanism: str
) -> None:
    command = await asyncio.to_thread(python_client, requirement)
    assert_served(await exchange(command, server, mechanism, ""), server)


async def test_librdkafka_1_7_sends_but_does_not_ask_for_offsets(python_client: Installer, server: Server) -> None:
    """It finds no version of ListOffsets that it can use, although the worker advertises the same ones as Kafka 4.4."""
    command = await asyncio.to_thread(python_client, "confluent-kafka==1.7.0")
    done = await exchange(command, server, "PLAIN", "")
    assert "Required feature not supported by broker" in done.stderr
    assert server.metrics.get_request_stats("Produce").by_error == {0: 1}


async def test_kafka_python_logs_in_with_tls(python_client: Installer, valkey: Any, tmp_path: Path) -> None:
    command = await asyncio.to_thread(python_client, KAFKA_PYTHON)
    authority = Authority(tmp_path)
    tls = {"listeners": ("main=sasl_ssl://127.0.0.1:0",), "tls_cert_file": authority.issue("a", "127.0.0.1").both}
    async with login_required(valkey.url, super_users="alice", **tls) as server:
        assert_served(await exchange(command, server, "PLAIN", str(authority.ca)), server)


async def test_kafka_python_is_rejected_with_a_wrong_password(python_client: Installer, server: Server) -> None:
    command = await asyncio.to_thread(python_client, KAFKA_PYTHON)
    assert (await exchange(command, server, "PLAIN", "", password="wrong")).returncode
    assert server.broker.audit.counts[Event.LOGIN_FAILED]


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
async def test_sarama_works_with_its_defaults(sarama: Installer, server: Server, mechanism: str) -> None:
    command = await asyncio.to_thread(sarama, IBM_SARAMA)
    assert_served(await exchange(command, server, mechanism, "default"), server)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
async def test_an_older_sarama_sends_and_reads_but_needs_an_update_to_commit(
    sarama: Installer, server: Server, mechanism: str, caplog: pytest.LogCaptureFixture
) -> None:
    command = await asyncio.to_thread(sarama, SHOPIFY_SARAMA)
    done = await exchange(command, server, mechanism, "default")
    assert done.stdout == "hello\n", done.stderr[-3_000:]
    assert "'sarama' sends OffsetCommit version 1" in find_advice(caplog)


async def test_the_advice_of_the_warning_helps(
    sarama: Installer, server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    command = await asyncio.to_thread(sarama, IBM_SARAMA)
    assert (await exchange(command, server, "PLAIN", "0.10.2.0")).returncode
    assert "set it to 2.8.0 (sarama: Config.Version" in find_advice(caplog)
    server.metrics.connections_closed.clear()
    assert_served(await exchange(command, server, "PLAIN", "2.8.0"), server)
