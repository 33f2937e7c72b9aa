"""The bare script of the benchmarks does what today's append script does."""

import asyncio

import pytest
from redis import Redis

from bench.clients.floors.append_script import JOBS, load_bare_scripts, record_appends, replay
from bench.contenders import Worker, valkey_over_tcp

pytestmark = pytest.mark.slow


def test_both_scripts_run_the_same_commands_and_store_the_log_of_the_real_sends() -> None:
    with valkey_over_tcp(Worker()) as storage, Redis.from_url(storage.storage_url) as redis:
        dumps, calls = asyncio.run(record_appends(storage.storage_url, redis))
        [log] = redis.keys("*{images:0}:log")
        entries = redis.xrange(log)
        _, real_counts = replay(redis, dumps, [call.command for call in calls])
        assert redis.xrange(log) == entries
        _, bare_counts = replay(redis, dumps, load_bare_scripts(redis, calls))
        assert redis.xrange(log) == entries
    assert real_counts == bare_counts
    assert bare_counts["xadd"] == JOBS
