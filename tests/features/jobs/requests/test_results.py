"""A worker checks the delivery that a call names, and treats the states of many jobs as it treats that of one."""

import random
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.features.jobs.rules.records import JobDelivery
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.results import Results, second_id
from redbroker.security.permissions import Permission
from tests.broker.conftest import worker as worker
from tests.support.queue_calls import ID, Team
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


DELIVERY = JobDelivery("shop.jobs", partition=0, offset=0, digest="ab", member="ann", attempt=1)


async def test_a_worker_stores_no_result_of_a_delivery_without_the_lock(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    await shop.call("register")
    await shop.call("end", delivery=list(DELIVERY._replace(is_overdue=True)))
    job = await worker.engine.part(JobParts).results.read(ID)
    assert job is not None
    assert job.value is None


@pytest.mark.parametrize(
    "wrong", [{"topic": "bank.jobs"}, {"offset": -1}, {"member": "x" * 100}], ids=["topic", "offset", "member"]
)
async def test_a_wrong_delivery_is_rejected(worker: DirectWorker, wrong: dict[str, Any]) -> None:
    shop = await Team.of(worker, "shop")
    assert await shop.call("begin", delivery=list(DELIVERY._replace(**wrong))) is ErrorCode.INVALID_REQUEST


@pytest.mark.parametrize("is_member", [False, True])
async def test_many_states_are_stored_as_by_single_calls(worker: DirectWorker, is_member: bool) -> None:
    """Two jobs get the same drawn history. Then one is registered alone, and the other one in a batch."""
    shop = await Team.of(worker, "shop")
    bank = await Team.of(worker, "bank")
    storage = worker.engine.storage
    draw = random.Random(1)

    def get_key(job_id: str) -> bytes:
        return ResultKeys(worker.settings.key_prefix, job_id).result

    async def load(job_id: str) -> list[Any]:
        states: list[Any] = []
        for stored_id in (job_id, second_id(job_id, "shop.jobs")):
            job = await worker.engine.part(JobParts).results.read(stored_id)
            days = round(await storage.call(get_key(stored_id), "PTTL", get_key(stored_id)) / 86_400_000)
            states.append(job and (job.queue, job.sent, job.attempt, job.value is None, job.cancel, days))
        return states

    histories = [[], ["bank", "register", "expire"]]
    histories += [draw.choices(["bank", "register", "begin", "end", "cancel", "expire"], k=3) for _ in range(20)]
    for number, history in enumerate(histories):
        for job_id in (f"a{number:015}", f"b{number:015}"):
            for step in history:
                if step == "bank":
                    await bank.call("register", id=job_id)
                elif step == "expire":
                    await storage.call(get_key(job_id), "DEL", get_key(job_id))
                else:
                    await shop.call(step, id=job_id, **({"function": "old"} if step == "register" else {}))
    if not is_member:
        await shop.deny(Permission.READ_GROUP)
    two_days_ms = 2 * 86_400_000
    for number, history in enumerate(histories):
        alone_id, batched_id, new_id = (f"{letter}{number:015}" for letter in "abc")
        assert await shop.call("register", id=alone_id, keep_ms=10**14, delay_ms=two_days_ms, data=b"") is None
        states = [[0, job_id, -1, "", "f", 10**14, 0, two_days_ms, ""] for job_id in (batched_id, new_id)]
        assert await shop.call("register_many", states=states) is None
        assert await load(batched_id) == await load(alone_id), history
        assert await load(new_id) == await load(f"a{0:015}")


@pytest.mark.parametrize("partition", [-1, 1_000])
async def test_each_state_of_a_batch_must_name_a_partition_of_the_topic(worker: DirectWorker, partition: int) -> None:
    shop = await Team.of(worker, "shop")
    states = [[number, ID, -1, "", "f", 60_000, 0, 0, ""] for number in (0, partition, 0)]
    assert await shop.call("register_many", states=states) is ErrorCode.UNKNOWN_TOPIC_ID
    assert await worker.engine.part(JobParts).results.read(ID) is None


async def test_a_job_begins_and_ends_without_a_read_of_its_state(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = await Team.of(worker, "shop")
    await shop.call("register", offset=0)
    with monkeypatch.context() as patch:
        patch.delattr(Results, "read")
        assert await shop.call("begin", delivery=list(DELIVERY)) is True
        assert await shop.call("end", delivery=list(DELIVERY)) is None
    assert await load_value(worker, ID) == b"=1"


@pytest.mark.parametrize("is_other_job_gone", [False, True])
async def test_a_delivery_finds_its_state_under_the_second_id(worker: DirectWorker, is_other_job_gone: bool) -> None:
    bank = await Team.of(worker, "bank")
    shop = await Team.of(worker, "shop")
    await bank.call("register")
    await shop.call("register", offset=0)
    if is_other_job_gone:
        key = ResultKeys(worker.settings.key_prefix, ID).result
        await worker.engine.storage.call(key, "DEL", key)
    assert await shop.call("begin", delivery=list(DELIVERY)) is True
    await shop.call("end", delivery=list(DELIVERY))
    assert await load_value(worker, ID) is None
    assert await load_value(worker, second_id(ID, "shop.jobs")) == b"=1"


async def test_a_delivery_pays_for_the_result_that_it_loads(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    await shop.call("register", offset=0)
    await shop.call("end", data=b"=" + bytes(100_000))
    await shop.limit("producer_byte_rate", 10_000)
    await shop.call("end", delivery=list(DELIVERY))
    assert shop.throttle_ms > 0


async def load_value(worker: DirectWorker, job_id: str) -> bytes | None:
    job = await worker.engine.part(JobParts).results.read(job_id)
    return None if job is None else job.value
