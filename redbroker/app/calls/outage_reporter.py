"""Reports to operators that a member waits for an outage: see `redbroker/engine/reports/outage_reports.py`."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from redbroker.base.background import wait_for_event
from redbroker.base.error_text import hide_secrets
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.engine.reports.outage_reports import REFRESH_S, ReportedOutage, encode_report

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)

GAP_S = 0.2
"""The least time between two reports, however often outages begin and end."""


class OutageReporter:
    """Reports the outages of one member while there are any. Without an outage, it has no timer and sends nothing.

    get_member_id  returns the id that the member has now, or None if it is not in the group
    list_outages   returns what the member waits for now
    """

    def __init__(
        self,
        engine: ClientEngine,
        group: str,
        *,
        get_member_id: Callable[[], str | None],
        list_outages: Callable[[], Iterable[ReportedOutage]],
    ) -> None:
        self._engine = engine
        self._group = group
        self._get_member_id = get_member_id
        self._list_outages = list_outages
        self._changed = asyncio.Event()

    def wake(self) -> None:
        """Report now. Call it when an outage begins or ends."""
        self._changed.set()

    async def run(self) -> None:
        """Report each change, and regularly during an outage, until cancelled."""
        await repeat_after(f"The report of outages of group {self._group!r}", self._report, self._changed.wait)

    async def _report(self) -> None:
        """Store the member's outages in Redis for operators. While there are any, schedule the next report.

        The sleep limits the rate. `wake` makes `run` call this again: after a change, or before the report expires.
        """
        self._changed.clear()
        outages = [outage._replace(reason=hide_secrets(outage.reason)) for outage in self._list_outages()]
        await self._store(outages)
        await asyncio.sleep(GAP_S)
        if outages:
            await wait_for_event(self._changed, REFRESH_S - GAP_S)
            self.wake()

    async def _store(self, outages: list[ReportedOutage]) -> None:
        """Store the report, or delete it. A failure needs no retry: the next report follows, or this one expires."""
        member_id = self._get_member_id()
        if member_id is None:
            return
        try:
            await self._engine.store_group_reports(self._group, "outages", {member_id: encode_report(outages)})
        except KafkaError as error:
            log.debug("Group %r: its outages cannot be reported: %s", self._group, error)
