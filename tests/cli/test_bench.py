"""`redbroker bench` measures, and deletes its topic."""

import pytest

from tests.support.command import command
from tests.support.servers import Server

pytestmark = pytest.mark.slow


def test_the_bench_measures_and_deletes_its_topic(valkey: Server) -> None:
    result = command("bench", "-n", "2000", "-b", "100", "--format", "json", "--storage", valkey.unix_url)
    assert [row["measure"].split(",")[0] for row in result.json] == ["append", "read", "append one", "append one"]
    assert command("topic", "list", "--format", "json", "--storage", valkey.unix_url).json == []
