"""A job queue: emails that are sent in the background, later, or each morning.

python -m examples.job_queue            # start it several times: the processes share the jobs
"""

from dataclasses import dataclass

from redbroker import Job, RedBroker, Retry, TryAgain


@dataclass
class Email:
    """The value of a job."""

    to: str
    text: str = ""


app = RedBroker("redis://localhost:6379")  # redis-server --appendonly yes
emails = app.queue("emails", value=Email, retry=Retry(attempts=5, backoff_s=10))
emails.every("0 8 * * MON-FRI", Email("staff", "Good morning"), unique="greeting", tz="Europe/Berlin")
sent: list[str] = []
busy: set[str] = set()


@emails.worker(concurrency=32, timeout_s=60)
async def deliver(mail: Email, job: Job) -> int:
    """Deliver an email, and return how many were delivered. It also runs again if its process dies."""
    if mail.to in busy:
        raise TryAgain("30s")  # the mail server wants less
    if "@" not in mail.to and mail.to != "staff":
        raise ValueError(f"{mail.to} is no address")  # tried 5 times, then in emails.dlq
    sent.append(f"{mail.to}, attempt {job.attempt}")
    return len(sent)


async def order(address: str) -> int:
    """What a web service does for an order: confirm it now, and ask for a rating next week."""
    await emails.send(Email(address, "How was it?"), delay="7d", unique=f"rating-{address}")
    confirmation = await emails.send(Email(address, "Thank you!"), result=True)
    number: int = await confirmation.result(timeout_s=10)
    return number


if __name__ == "__main__":
    app.run()
