"""What a function gets to know about its job."""

from redbroker import Job, RedBroker


async def test_a_function_and_its_job_name_themselves_in_a_log_or_a_debugger() -> None:
    app = RedBroker()
    described: list[str] = []

    @app.queue("work").function(name="export", result=True)
    async def export(job: Job) -> None:
        described.append(repr(job))

    async with app.test() as t:
        sent = await export.send()
        await t.settle()
    assert repr(export) == "<function export of queue work>"
    assert described == [f"<Job {sent.id}, attempt 1>"]
    assert repr(sent.blocking) == f"SentJob(id={sent.id!r})"
