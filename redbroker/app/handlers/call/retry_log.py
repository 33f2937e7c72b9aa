"""Chooses the log line for a record that has failed, and has another attempt.

    limited attempts   INFO. The error comes with the dead letter, if there is one
    no limit           ERROR for the first attempt, because no dead letter will ever report it. Later attempts are INFO,
                       and DEBUG from `REPORTED_ATTEMPT` on. But each kind of error is an ERROR every ten minutes

`FailureLog` folds the lines of many records.
"""

import logging

from redbroker.app.calls.failure_log import FailureLog
from redbroker.app.calls.failures import REPORTED_ATTEMPT
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import UNLIMITED_ATTEMPTS
from redbroker.base.command_lines import format_command
from redbroker.base.error_text import format_error, format_error_location

log = logging.getLogger(__name__)

RETRIED = "%s: attempt %s failed, the next one is in %s s: %s"
WAITS = "%s has failed %s, and its key waits until it succeeds: %s. To see such keys: %s"
TRIED_ON = "%s has failed %s, and is tried until it succeeds: %s"


class RetryLog:
    """Logs the failed attempts of one subscription."""

    def __init__(self, subscription: Subscription, failure_log: FailureLog) -> None:
        self._retry = subscription.retry
        self._failure_log = failure_log
        self._describe_command = format_command("group describe", subscription.group)

    def add(self, name: str, attempt: int, error: Exception, *, waits_for_fix: bool = False) -> None:
        """Log that an attempt at the record `name` has failed.

        waits_for_fix  whether it waits in its place without a limit, whatever the option `retry` says
        """
        is_unlimited = waits_for_fix or self._retry.attempts == UNLIMITED_ATTEMPTS
        if is_unlimited and (attempt == 1 or self._failure_log.is_reminder_due(error)):
            self._add_error(name, attempt, error, is_in_place=waits_for_fix or bool(self._retry.keep_order))
            return
        level = logging.DEBUG if is_unlimited and attempt >= REPORTED_ATTEMPT else logging.INFO
        number = attempt if is_unlimited else f"{attempt} of {self._retry.attempts}"
        cause = format_error(error) + format_error_location(error)
        self._failure_log.add(log, level, error, RETRIED, name, number, self._retry.pause_s(attempt), cause)

    def _add_error(self, name: str, attempt: int, error: Exception, *, is_in_place: bool) -> None:
        how_often = "once" if attempt == 1 else f"{attempt:,} times"
        reason = format_reason(error).rstrip(".")
        if is_in_place:
            self._failure_log.add(log, logging.ERROR, error, WAITS, name, how_often, reason, self._describe_command)
        else:
            self._failure_log.add(log, logging.ERROR, error, TRIED_ON, name, how_often, reason)
