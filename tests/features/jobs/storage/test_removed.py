"""The results of jobs that an operator removes."""

import pytest

from redbroker import JobError, RedBroker
from redbroker.features.jobs.storage.removed import end_results
from tests.support.servers import Server


@pytest.mark.virtual_time
async def test_only_a_job_without_a_result_gets_an_error_as_its_result(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work").function(result=True)
    async def double(number: int) -> int:
        return 2 * number

    async with app:
        finished = await double.send(1)
        assert await finished.result() == 2
        waiting = await double.options(delay="1h").send(2)
        await end_results(app.connection.engine, "work", [finished.id, waiting.id], "cancelled")
        assert await app.job(finished.id).result() == 2
        with pytest.raises(JobError, match="cancelled"):
            await app.job(waiting.id).result()


@pytest.mark.virtual_time
@pytest.mark.parametrize(("reason", "state"), [("cancelled", "cancelled"), ("lost", None)])
async def test_a_job_is_cancelled_before_its_sender_has_stored_its_state(
    valkey: Server, reason: str, state: str | None
) -> None:
    app = RedBroker(valkey.url)
    app.queue("work")
    job_id = "0123456789abcdef"
    async with app.sending():
        await end_results(app.connection.engine, "work", [job_id], reason)
        status = await app.job(job_id).status()
    assert (status and status.state) == state
