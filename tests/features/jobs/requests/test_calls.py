"""For how long a client can let a worker keep the result of a job."""

import pytest

from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.features.jobs.storage.keys import ResultKeys
from tests.broker.conftest import worker as worker
from tests.support.queue_calls import ID, Team
from tests.support.servers import Server
from tests.support.worker import DirectWorker


@pytest.mark.parametrize("keep_ms", [JOB_WAIT_MS_MAX // 2, 3 * JOB_WAIT_MS_MAX])
async def test_a_result_is_kept_at_most_as_long_as_the_sdk_allows(
    worker: DirectWorker, valkey: Server, keep_ms: int
) -> None:
    shop = await Team.of(worker, "shop")
    assert await shop.call("end", keep_ms=keep_ms) is None
    key = ResultKeys(worker.settings.key_prefix, ID).result
    assert valkey.command("PTTL", key) == pytest.approx(min(keep_ms, JOB_WAIT_MS_MAX), rel=0.001)
