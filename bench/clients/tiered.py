"""Fills a topic, makes it tiered, and waits until all its records are only in the bucket."""

import asyncio
import time
from typing import Any

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType  # type: ignore[attr-defined]

from bench.clients import READY_SECONDS_MAX, run
from bench.clients.produce import produce
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine

COPY_SECONDS_MAX = 120.0
TIERED = {"remote.storage.enable": "true", "local.retention.ms": "1000"}


def alter(bootstrap: str, topic: str, configs: dict[str, str]) -> None:
    """Set configs of a topic."""
    entries = [ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in configs.items()]
    resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=entries)
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.incremental_alter_configs([resource])[resource].result(READY_SECONDS_MAX)


async def copied(storage: str, topic: str) -> None:
    """Return when Redis has no records of the topic any more."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        found = engine.topics.get(topic)
        assert found is not None
        partitions = [engine.log.partitions.get(found, number) for number in range(found.partitions)]
        deadline = time.monotonic() + COPY_SECONDS_MAX
        while time.monotonic() < deadline:
            states = [await engine.log.partitions.load_state(partition) for partition in partitions]
            if all(state.local_start_offset == state.log_end_offset for state in states):
                return
            await asyncio.sleep(0.1)
    raise TimeoutError(f"Redis still has records of {topic} after {COPY_SECONDS_MAX:g} s")


async def tiered(bootstrap: str, storage: str, topic: str, records: int, record_bytes: int) -> dict[str, Any]:
    """Run the load generator; see the module."""
    stored = produce(bootstrap, topic, records, record_bytes)["served"]
    alter(bootstrap, topic, TIERED)
    await copied(storage, topic)
    return {"records": stored}


if __name__ == "__main__":
    run(tiered)
