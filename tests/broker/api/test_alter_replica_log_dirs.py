"""AlterReplicaLogDirs succeeds only for what DescribeLogDirs has. See also test_admin_like_kafka.py."""

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import describe_log_dirs
from redbroker.broker.api.alter_replica_log_dirs import API
from tests.support.worker import DirectWorker, only


async def test_a_worker_accepts_exactly_the_partitions_in_its_directory(workers: list[DirectWorker]) -> None:
    await workers[0].topic("orders", 8)
    topic = API.request.struct("dirs.topics")("orders", list(range(8)))
    for worker in workers:
        directory = only(await worker.send(describe_log_dirs.API, 4, topics=None), "results")
        present = {each.partition_index for each in only(directory, "topics").partitions}
        response = await worker.send(API, 2, dirs=[API.request.struct("dirs")(directory.log_dir, [topic])])
        assert 0 < len(present) < 8
        assert {each.partition_index: each.error_code for each in only(response, "results").partitions} == {
            index: ErrorCode.NONE if index in present else ErrorCode.REPLICA_NOT_AVAILABLE for index in range(8)
        }
