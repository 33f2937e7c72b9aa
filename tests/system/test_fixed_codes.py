"""Codes that read like sentences. They are stored or sent, and processes of other releases compare them."""

from redbroker.admin.reports.declarations import NEVER_DECLARED_CODE
from redbroker.base.retry_topics import ROW_STAYS_IN_TOTAL
from redbroker.engine.redis.connection_errors import VOTER_WRONG_PASSWORD
from redbroker.features.jobs.app.job_results import UNSTORED_PREFIX
from redbroker.features.jobs.rules.expiry import EXPIRED_RESULT
from redbroker.features.outbox.events import NOT_DECLARED
from redbroker.features.streams.state.description import RENAMED
from redbroker.features.streams.state.stream_time import IDLE_CAUSE, QUIET_CAUSE


def test_no_code_is_reworded() -> None:
    assert NEVER_DECLARED_CODE == (
        "no app has declared its types: it is a Kafka client, has RedBroker 0.11.0 or older, or has not run"
    )
    assert ROW_STAYS_IN_TOTAL == (
        "its row could not be subtracted from its old group, and stays in that total. Correct the function, and reset"
        " the application"
    )
    assert VOTER_WRONG_PASSWORD == "WRONGPASS this is not the password of the voters"
    assert UNSTORED_PREFIX == b"!The job has succeeded, but"
    assert EXPIRED_RESULT == b"!The job has expired: it did not start within its expires=."
    assert NOT_DECLARED == "The process that sends does not declare"
    assert RENAMED == "a store of another name"
    assert IDLE_CAUSE == "the clock, because of idle="
    assert QUIET_CAUSE == "the other partitions, while that of the record was silent"
