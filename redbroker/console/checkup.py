"""Runs the checks of `redbroker doctor` while the overview is open: once a minute, and when the cluster changes.

They take seconds if a server hangs, so pages hardly wait for them. A result belongs to the problems that the overview
saw when the checks began. So a page never shows findings from before a fault, or from before its repair.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.doctor.exposure import check_settings
from redbroker.admin.doctor.findings import Finding, examine, group_alike_findings
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

RENEW_S = 60.0
"""When the findings are this old, the checks run again."""
VALID_S = 90.0
"""When the findings are this old, they are not shown any more."""
INTERVAL_MIN_S = 1.0


class Headline(NamedTuple):
    """The result of the checks in one sentence. The overview begins with it if no problem presses."""

    tone: Literal["warn", "unknown", "note"]
    sentence: str
    explanation: str = ""


def summarize_findings(findings: list[Finding] | str | None) -> Headline | None:
    """Return the headline for a result of `Checkup.wait_for_findings`, or None if the checks have found nothing."""
    if findings is None:
        return Headline("unknown", "The checks still run", "Their result appears in a few seconds.")
    if isinstance(findings, str):
        return Headline("unknown", "The settings could not be checked", findings)
    groups = group_alike_findings(findings)
    for finding, servers in groups:
        if finding.level == "risk":
            return Headline("warn", f"Risk: {finding.loses}", f"{', '.join(servers)}: {finding.sentence}.")
    if note_count := sum(finding.level == "note" for finding, _ in groups):
        return Headline("note", f"The cluster runs, with {format_count(note_count, 'note')} from its checks")
    return None


class Checkup:
    """Runs the checks of `redbroker doctor` in the background, and keeps their newest findings.

    A page calls `wait_for_findings`, which requests new checks if necessary. The task `run` performs them.
    """

    def __init__(self, settings: Settings, now_s: Callable[[], float] = time.monotonic) -> None:
        self._settings = settings
        self._now_s = now_s
        self._check_requested = asyncio.Event()
        self._check_ended = asyncio.Event()
        self._requested_state: object = None
        self._checked_state: object = None
        self._findings: list[Finding] | str = []
        self._checked_s = -math.inf

    async def wait_for_findings(self, state: object, wait_s: float) -> list[Finding] | str | None:
        """Return the findings of the checks, risks first. If the checks have failed, return an error message.

        `state` is any value that changes when the cluster does. Findings count only for the state for which they were
        requested, so a page never shows those from before a fault or a repair. After `RENEW_S`, new checks are
        requested, but the old findings are still returned until `VALID_S`. Return None if there are no valid findings
        within `wait_s`.
        """
        if not self._has_findings_for(state, RENEW_S):
            self._requested_state = state
            self._check_requested.set()
        if not self._has_findings_for(state, VALID_S):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._check_ended.wait()
        return self._findings if self._has_findings_for(state, VALID_S) else None

    async def run(self) -> None:
        """Run the checks whenever `wait_for_findings` requests them, and store the findings. Never returns."""
        await repeat_after("The check of the cluster", self._serve_request, self._check_requested.wait)

    async def _serve_request(self) -> None:
        """Run the requested checks, wake the pages that wait for them, and then sleep for `INTERVAL_MIN_S`."""
        self._check_requested.clear()
        state = self._requested_state
        if self._has_findings_for(state, RENEW_S):  # the checks that ran meanwhile have served this request
            return
        self._findings = await self._check()
        self._checked_state = state
        self._checked_s = self._now_s()
        # Wake the pages that wait now. Later ones wait on a new event, for the next checks.
        self._check_ended.set()
        self._check_ended = asyncio.Event()
        await asyncio.sleep(INTERVAL_MIN_S)

    def _has_findings_for(self, state: object, age_max_s: float) -> bool:
        """Return True if the last checks ran for this state of the cluster, less than `age_max_s` ago."""
        return state == self._checked_state and self._now_s() - self._checked_s < age_max_s

    async def _check(self) -> list[Finding] | str:
        """Run the checks, and return their findings with the risks first, or a sentence about why they failed."""
        try:
            # Check the bucket only if `tier_url` is set. Otherwise, the console usually has no credentials for it.
            _, findings = await examine(
                self._settings, EXTENSIONS, ADMIN_EXTENSIONS, uses_bucket=bool(self._settings.tier_url)
            )
            # The overview reads the losses itself, so that they appear and disappear at once.
            findings = [finding for finding in findings if finding.problem_kind != "records_lost"]
            return sorted([*findings, *check_settings(self._settings)], key=lambda finding: finding.level != "risk")
        except KafkaError as error:
            return error.message
        except Exception:
            log.exception("The settings could not be checked.")
            return "The log of the console has the reason."
