"""With voters, clients see the copies in Redis, and acks=all follows `min.insync.replicas` as in Kafka."""

import time
from typing import Any

import anyio
import pytest
from anyio import to_thread

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import describe_configs, describe_topic_partitions, metadata, produce
from redbroker.broker.requests.config_resources import ConfigResourceType
from redbroker.broker.state.replicas import FIRST_COPY_ID
from tests.support.quorum import Quorum
from tests.support.servers import Server
from tests.support.waiting import at_best_within
from tests.support.worker import DirectWorker, a_batch, only

pytestmark = pytest.mark.slow


TIMEOUT_S = 10


async def replicas(worker: DirectWorker) -> tuple[list[int], list[int]]:
    """The replicas of `orders` and those in sync. Metadata and DescribeTopicPartitions return the same."""
    described = only(await worker.send(describe_topic_partitions.API, 0), "topics", "partitions")
    listed = only(await worker.send(metadata.API, 13, topics=None), "topics", "partitions")
    assert (described.replica_nodes, described.isr_nodes) == (listed.replica_nodes, listed.isr_nodes)
    return listed.replica_nodes, listed.isr_nodes


async def append(worker: DirectWorker, topic: str) -> ErrorCode:
    partition = produce.API.request.struct("topic_data.partition_data")(0, a_batch())
    data = produce.API.request.struct("topic_data")(name=topic, partition_data=[partition])
    response = await worker.send(produce.API, 9, acks=-1, timeout_ms=5_000, topic_data=[data])
    return ErrorCode(only(response, "responses", "partition_responses").error_code)


async def test_a_missing_copy_is_a_replica_that_is_not_in_sync(quorum: Quorum, voted: DirectWorker) -> None:
    await voted.topic("orders")
    (shard,) = (await to_thread.run_sync(quorum.state)).shards
    others = [FIRST_COPY_ID + index for index, copy in enumerate(shard.copies) if copy != shard.master]
    leader = voted.broker.node_id
    assert await replicas(voted) == ([leader, *others], [leader, *others])
    missing = (await to_thread.run_sync(quorum.replicas))[0]
    missing.kill()
    left = [leader, *(each for each in others if shard.copies[each - FIRST_COPY_ID] != missing.address)]
    with anyio.fail_after(TIMEOUT_S):
        while (found := await replicas(voted)) != ([leader, *others], left):
            assert found[1] == [leader, *others]
            await anyio.sleep(0.1)


async def test_the_last_copy_that_may_lead_is_eligible_if_it_has_failed(quorum: Quorum, voted: DirectWorker) -> None:
    """The voters keep two copies, although only the master runs."""
    await voted.topic("orders")
    for server in await to_thread.run_sync(quorum.replicas):
        server.kill()
    with anyio.fail_after(TIMEOUT_S):
        while True:
            partition = only(await voted.send(describe_topic_partitions.API, 0), "topics", "partitions")
            if len(partition.eligible_leader_replicas) == len(partition.isr_nodes) == 1:
                break
            await anyio.sleep(0.1)


async def test_without_voters_the_leader_is_the_only_replica(worker: DirectWorker) -> None:
    await worker.topic("orders")
    assert await replicas(worker) == ([worker.broker.node_id], [worker.broker.node_id])


async def test_acks_all_needs_min_insync_replicas(quorum: Quorum, voted: DirectWorker) -> None:
    """Apache Kafka 4.4 returns the same errors, at once."""
    await voted.topic("unset")
    for number in (2, 3, 4):
        await voted.topic(f"min{number}", min_insync_replicas=str(number))
    assert await default_min_insync(voted) == "2"

    async def errors() -> dict[str, str]:
        return {name: (await append(voted, name)).name for name in ("unset", "min2", "min3", "min4")}

    async def lose(copy: Server) -> None:
        """Kill a copy. An append in the moment before the master notices it has another error."""
        copy.kill()
        with anyio.fail_after(TIMEOUT_S):
            while "NOT_ENOUGH_REPLICAS_AFTER_APPEND" in (await errors()).values():
                pass

    assert set((await errors()).values()) == {"NONE"}, "4 means all copies"
    stopped = await to_thread.run_sync(quorum.replicas)
    await lose(stopped[0])
    few = "NOT_ENOUGH_REPLICAS"
    assert await errors() == {"unset": "NONE", "min2": "NONE", "min3": few, "min4": few}
    await lose(stopped[1])

    async def all_rejected() -> float:
        started_s = time.monotonic()
        assert set((await errors()).values()) == {few}
        return time.monotonic() - started_s

    await at_best_within(3, all_rejected)  # it must not wait for the time-out


async def default_min_insync(worker: DirectWorker) -> Any:
    """The value that tools show for a topic that does not set `min.insync.replicas`."""
    resource = describe_configs.API.request.struct("resources")(
        ConfigResourceType.TOPIC, "unset", ["min.insync.replicas"]
    )
    response = await worker.send(describe_configs.API, 4, resources=[resource])
    return only(response, "results", "configs").value
