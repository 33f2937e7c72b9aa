"""The outbox follows `options(queue=…)`."""

import sqlalchemy as sa

from redbroker import Job, RedBroker


async def test_the_outbox_sends_to_the_chosen_queue(engine: sa.Engine) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)

    @app.queue("usual").function
    @app.queue("urgent").function(result=True)
    async def deliver(job: Job) -> str:
        return job.record.topic

    async with app.test() as t:
        with engine.begin() as db:
            job_id = outbox.add(db, deliver.options(queue="urgent"))
        await t.settle()
        assert await app.job(job_id).result() == "urgent"
