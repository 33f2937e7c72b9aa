"""The examples of redis.md and retention.md work, and a killed Redis loses what redis.md says."""

import contextlib
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.command import command
from tests.support.servers import Server, redis_binary, valkey_binary, wait_until

pytestmark = pytest.mark.slow


GUIDES = Path(__file__).parents[2] / "docs" / "guides"
ORDERS = [f"order {number}" for number in range(100)]
APPEND_ONLY = "appendonly yes\n"
RISKS_OF_DEFAULTS = """\
✗ risk  127.0.0.1:6379: appendonly is no
        a restart loses every record since the last snapshot
        fix: CONFIG SET appendonly yes
· note  127.0.0.1:6379: there are no replicas
        a lost disk loses the log
        fix: add a replica per master
1 risk
"""


@pytest.fixture(params=["valkey", pytest.param("redis", marks=pytest.mark.needs("redis-server"))])
def binary(request: pytest.FixtureRequest) -> str | None:
    return valkey_binary() if request.param == "valkey" else redis_binary()


def read_blocks(page: str, language: str) -> list[str]:
    """Return the code blocks of a guide that have this language. A configuration file has the language ""."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", (GUIDES / page).read_text(), re.M | re.S)
    return [text for block_language, text in blocks if block_language == language]


@contextlib.contextmanager
def start_server(config: str, binary: str | None = None) -> Iterator[Server]:
    """Start a server with this configuration file. Unlike other test servers, it keeps the defaults for snapshots."""
    server = Server(binary=binary)
    config_file = server.directory / "redis.conf"
    config_file.write_text(config)
    server.command_line = [
        server.binary,
        str(config_file),
        *("--port", str(server.port), "--bind", "127.0.0.1", "--unixsocket", server.socket_path),
        *("--dir", str(server.directory), "--logfile", str(server.directory / "log")),
    ]
    with server:
        yield server


def run(server: Server, *words: str) -> str:
    """Run a command that must succeed, and return its output."""
    result = command(*words, "--storage", server.url)
    assert result.code == 0, result.err
    return result.out


def send_orders(server: Server, orders: list[str]) -> None:
    """Send the records to the topic `orders`, and wait until Redis has confirmed them."""
    lines_file = server.directory / "orders.txt"
    lines_file.write_text("\n".join(orders))
    run(server, "produce", "orders", "--file", str(lines_file))


def create_orders(server: Server) -> None:
    run(server, "topic", "create", "orders", "-p", "1")
    send_orders(server, ORDERS)


def crash_and_restart(server: Server) -> None:
    server.kill()
    server.start()


def read_orders(server: Server) -> list[str]:
    return run(server, "consume", "orders").splitlines()


def assert_shows(example: str, output: str) -> None:
    """Assert that a command has printed each line of output in the example. Spacing may differ."""
    printed_words = " ".join(output.split())
    for line in example.splitlines():
        if not line.startswith(("$", "…")):
            assert " ".join(line.split()) in printed_words


def test_default_settings_lose_everything_since_the_last_snapshot(binary: str | None) -> None:
    assert "Redis loses everything since its last snapshot when it crashes" in (GUIDES / "redis.md").read_text()
    with start_server("", binary) as server:
        assert b"3600 1 " in server.command("CONFIG", "GET", "save")[1], "the page says: an hour"
        create_orders(server)
        server.command("SAVE")
        send_orders(server, ["after the snapshot"])
        assert read_orders(server) == [*ORDERS, "after the snapshot"]
        crash_and_restart(server)
        assert read_orders(server) == ORDERS


def test_one_line_keeps_all_records_if_the_process_crashes(binary: str | None) -> None:
    with start_server(APPEND_ONLY, binary) as server:
        create_orders(server)
        # The page excludes a slow disk, for which Redis holds writes back in this buffer.
        wait_until(lambda: server.info("aof_buffer_length") == "0")
        crash_and_restart(server)
        assert read_orders(server) == ORDERS


def test_the_recommended_file_has_no_risk_and_keeps_all_records(binary: str | None) -> None:
    [config] = read_blocks("redis.md", "")
    [example] = read_blocks("redis.md", "console")
    with start_server(config, binary) as server:
        assert_shows(example.replace("127.0.0.1:6379", server.address), run(server, "doctor"))
        create_orders(server)
        crash_and_restart(server)
        assert read_orders(server) == ORDERS


def test_a_server_with_a_snapshot_starts_empty_if_only_its_file_gets_the_line(binary: str | None) -> None:
    with start_server("", binary) as server:
        create_orders(server)
        server.command("SAVE")
        (server.directory / "redis.conf").write_text(APPEND_ONLY)
        crash_and_restart(server)
        assert server.command("DBSIZE") == 0


def test_a_running_server_keeps_its_data_with_the_commands_of_the_page(binary: str | None) -> None:
    [commands] = read_blocks("redis.md", "sh")
    with start_server("", binary) as server:
        create_orders(server)
        for line in commands.splitlines():
            server.command(*line.removeprefix("redis-cli ").split())
        wait_until(lambda: server.info("aof_rewrite_scheduled") == server.info("aof_rewrite_in_progress") == "0")
        crash_and_restart(server)
        assert server.info("aof_enabled") == "1"
        assert read_orders(server) == ORDERS


def test_doctor_reports_the_risk_of_default_settings() -> None:
    with start_server("") as server:
        result = command("doctor", "--storage", server.url)
        assert result.code == 3
        assert_shows(RISKS_OF_DEFAULTS.replace("127.0.0.1:6379", server.address), result.out + result.err)


def test_doctor_judges_each_eviction_policy() -> None:
    verdicts = {"noeviction": [], "volatile-lru": ["note"], "allkeys-lru": ["risk"]}
    with Server() as server:
        for policy, expected_levels in verdicts.items():
            server.command("CONFIG", "SET", "maxmemory-policy", policy)
            output = command("doctor", "--storage", server.url).out
            levels = re.findall(r"(\w+) +\S+ maxmemory-policy is", output)
            assert levels == expected_levels, output


def test_the_commands_for_retention() -> None:
    [opening] = read_blocks("retention.md", "console")
    with Server() as server:
        output = ""
        for line in re.findall(r"^\$ redbroker (.*)", opening, re.M):
            result = command(*shlex.split(line), "--storage", server.url)
            assert result.code == 0, result.err
            output += result.out + result.err
        assert_shows(opening, output)
        assert_shows("retention.ms 3600000 topic", output)

        for line in read_blocks("retention.md", "sh"):
            run(server, *shlex.split(line.removeprefix("redbroker ")))
        assert_shows("retention.bytes 100000000\nretention.ms -1", run(server, "topic", "config", "orders"))
        prices = run(server, "topic", "config", "prices")
        assert_shows("cleanup.policy compact\nmax.compaction.lag.ms 86400000", prices)
        assert_shows("topic partitions records bytes memory", run(server, "topic", "list", "--sizes"))
