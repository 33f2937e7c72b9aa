"""The worker pool handles the jobs of one account in order."""

from examples.worker_pool import app, balances, jobs


async def test_jobs_of_one_account_never_run_at_the_same_time() -> None:
    async with app.test() as t:
        for number in range(60):
            await jobs.send({"ms": number % 3, "cents": 1}, key=f"account-{number % 6}")
        await t.settle()
    assert dict(balances) == {f"account-{number}": 10 for number in range(6)}
