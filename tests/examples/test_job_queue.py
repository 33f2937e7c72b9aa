"""The example of a job queue."""

import pytest

from examples.job_queue import Email, app, busy, emails, order, sent

pytestmark = pytest.mark.slow


async def test_emails_are_sent_now_later_and_each_morning() -> None:
    async with app.test() as t:
        assert await order("ann@example.com") == 1
        assert sent == ["ann@example.com, attempt 1"]
        busy.add("bob@example.com")
        await emails.send(Email("bob@example.com"))
        await t.advance(30)
        busy.clear()
        await t.advance(30)
        assert sent[1:] == ["bob@example.com, attempt 3"]
        await t.advance(7 * 86400)
        assert sent[2:].count("staff, attempt 1") == 5
        assert sent[-1].startswith("ann@example.com") or sent[-2].startswith("ann@example.com")
        await t.send("emails", Email("nowhere"))
        await t.advance(600)
        assert len(await t.records("emails.dlq")) == 1
