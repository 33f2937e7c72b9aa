"""Failures around a running job."""

from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app import endings
from tests.support.engines import records_in
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.virtual_time
async def test_a_failed_job_is_not_lost_if_its_dead_letter_cannot_be_stored_at_first(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail_once(*_: Any, **__: Any) -> None:
        patch.undo()
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "No permission.")

    app = RedBroker(valkey.url)
    jobs = app.queue("jobs", value=int, lock="2s", retry=Retry(attempts=1))

    @jobs.worker
    async def work(number: int) -> None:
        raise ValueError(number)

    with monkeypatch.context() as patch:
        patch.setattr(endings, "send_to_dlq", fail_once)
        async with app:
            await jobs.send(1)
            await until(lambda: records_in(app.connection.engine, "jobs.dlq"), 60)
    assert "the dead letter cannot be stored, which is repeated later" in caplog.text
