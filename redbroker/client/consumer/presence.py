"""Keeps one member present, and lets it take over from members whose process is gone (`engine/rules/presence.py`).

Members of consumer groups and of queues both have one.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after, sleep_to_tick
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.rules.presence import GRACE_S, Sighting, Suspects, observe

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine, PresenceLink

log = logging.getLogger(__name__)

CHECK_S = 1.0
"""The time between two checks while the group has other members."""
URGENT_CHECK_S = 0.2
"""The time between two checks while a member is absent, or while checks fail."""
LONE_CHECK_S = 60.0
"""A member that is alone needs a check only if Redis has lost its entry. A new member ends the wait."""
UNSURE_S = GRACE_S / 2
"""A process can lose its connection while its event loop is blocked, and then need time to connect again. If neither
takes longer than this, it is back within the grace period."""


class MemberPresence:
    """The presence of one member.

    on_return         is called when the member was absent for so long that others may have taken its work
    on_group_change   is called when a check shows that members have joined or left; on Redis, that can be late
    """

    def __init__(
        self,
        engine: ClientEngine,
        group: str,
        member_id: str,
        *,
        on_return: Callable[[], None],
        on_group_change: Callable[[], None] | None = None,
        lone_check_s: float = LONE_CHECK_S,
    ) -> None:
        self._on_return = on_return
        self._on_group_change = on_group_change
        self._engine = engine
        self._group = group
        self._member_id = member_id
        self._lone_check_s = lone_check_s
        self._pauses = engine.pauses
        self._wakeup = Wakeup()
        self._absent_backoff = Backoff(URGENT_CHECK_S, LONE_CHECK_S)
        self._suspects = Suspects()
        self._group_epoch = 0
        self._has_joined = asyncio.Event()
        self._is_watched = False  # whether Redis may have an entry, by which others judge this member
        self._disconnect_count = 0  # of its connections
        self._disconnected_s: float | None = (
            None  # when the connection was lost, until Redis knows that the member lives
        )
        self._long_absence_end_s = 0.0  # the end of the last long absence

    def check_soon(self) -> None:
        """Check now. Call this when the member has joined, and when it learns that others have."""
        self._has_joined.set()
        self._absent_backoff.failures = 0
        self._wakeup.wake()

    def may_have_lost(self, age_s: float) -> bool:
        """Return whether others may have taken a session or a lock that Redis has confirmed `age_s` seconds ago.

        They do that if this member's connection is closed for a grace period, of which `UNSURE_S` is half. That may be
        so now, or may have been since the confirmation, unnoticed if the event loop was blocked.
        """
        if age_s <= UNSURE_S or not self._is_watched:
            return False
        now_s = asyncio.get_running_loop().time()
        if self._disconnected_s is not None and now_s - self._disconnected_s > UNSURE_S:
            return True
        confirmed_s = now_s - age_s
        return confirmed_s < self._long_absence_end_s or self._pauses.was_blocked_since(confirmed_s)

    async def run(self) -> None:
        """Hold a connection that shows that this member lives, and check those of the others, until cancelled.

        So the work of a dead process is freed before its session expires. With an engine in memory, do nothing.
        """
        link = self._engine.presence_link
        if link is None:
            await asyncio.Event().wait()
            return
        delay_s = 0.0

        async def check() -> None:
            nonlocal delay_s
            delay_s = 0.0  # it stays so if the check raises, because `repeat_after` then backs off itself
            delay_s = await self._check_and_take_over(link)

        async def wait() -> None:
            await self._wakeup.wait(sleep_to_tick(delay_s))

        holding = start_own_task(link.hold(self._group, self._member_id, self._note_connection))
        try:
            await self._has_joined.wait()
            await repeat_after(f"The check of the members of group {self._group!r}", check, wait)
        finally:
            await cancel_and_wait(holding)

    def _note_connection(self, is_open: bool) -> None:
        """Check at once after the connection has opened or closed. Either shows the others that this member lives."""
        if not is_open:
            self._disconnect_count += 1
            if self._disconnected_s is None:
                self._disconnected_s = asyncio.get_running_loop().time()
        self._absent_backoff.failures = 0
        self._wakeup.wake()

    async def _check_and_take_over(self, link: PresenceLink) -> float:
        """Check which members have no connection, and free the work of those that had none for the grace period.

        Return the time until the next check, which is short while a member is absent.
        """
        try:
            sighting = await self._check(link)
            self._suspects = observe(self._suspects, sighting, asyncio.get_running_loop().time())
            if gone_ids := self._suspects.gone_ids:
                await link.remove_gone(self._group, self._member_id, sighting.era, gone_ids)
        except KafkaError as error:
            log.debug("Group %r: the presence of its members cannot be checked: %s", self._group, error)
            self._suspects = Suspects()  # their grace periods begin again: the failure may have hit them, too
            return URGENT_CHECK_S if error.retriable else self._absent_backoff.next_delay_s()
        if not sighting.is_present:  # Redis does not see this member's own connection, for example behind a proxy
            return self._absent_backoff.next_delay_s()
        if sighting.absent_ids:
            return URGENT_CHECK_S
        return CHECK_S if sighting.has_peers else self._lone_check_s

    async def _check(self, link: PresenceLink) -> Sighting:
        """Ask Redis which members have an open connection, and return its reply. `is_present` is about this member.

        Call `_on_return` if this member had none for so long that others may have taken its work, and
        `_on_group_change` if members have joined or left.
        """
        disconnect_count = self._disconnect_count
        sighting = await link.check(self._group, self._member_id, list(self._suspects.absent_s))
        now_s = asyncio.get_running_loop().time()
        if self._is_watched:  # only a member that was seen with a connection can be taken for dead
            if self._disconnected_s is None:
                was_absent_for_long = not sighting.is_present  # unnoticed, so it is unknown since when
            else:
                disconnected_s = self._disconnected_s
                was_absent_for_long = now_s - disconnected_s > UNSURE_S or self._pauses.was_blocked_since(
                    disconnected_s - UNSURE_S
                )
            if was_absent_for_long:
                self._long_absence_end_s = now_s
                self._on_return()
        if disconnect_count == self._disconnect_count:  # none during the check, so Redis knows that this member lives
            self._disconnected_s = None
        if sighting.is_present:
            self._is_watched = True
            has_group_changed = self._group_epoch not in (0, sighting.group_epoch)  # 0: this is the first one seen
            if self._on_group_change is not None and has_group_changed:
                self._on_group_change()
            self._group_epoch = sighting.group_epoch
        return sighting
