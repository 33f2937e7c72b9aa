"""Lets a group take back its work from a name that `formerly=` has linked to it, when old code is deployed again."""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.app.handlers.start.renamed_group import HIDDEN_NAME
from redbroker.base.command_lines import continue_message, format_command
from redbroker.base.errors import ErrorCode, KafkaError, UsageError

if TYPE_CHECKING:
    from redbroker.app.handlers.start.takeover import Takeover
    from redbroker.app.handlers.subscription import Subscription

log = logging.getLogger(__name__)


class Rollback:
    """Takes over the work of names that the code of a subscription does not mention.

    make_takeover  returns what gives the subscription's group the work of the group with this name
    """

    def __init__(self, subscription: Subscription, make_takeover: Callable[[str], Takeover]) -> None:
        self._subscription = subscription
        self._make_takeover = make_takeover
        self._is_reading = asyncio.Event()

    def begin(self) -> None:
        """Let `take_back` go on, because this member reads the topic now."""
        self._is_reading.set()

    async def take_back(self, name: str) -> None:
        """Take over the retries and dead letters of the group `name`, or warn. Then wait until cancelled.

        It is for a rollback: `formerly=` has renamed this group to `name`, and now the old code runs again. This begins
        only when this member reads the topic, because only from then on the other group cannot start.
        """
        subscription = self._subscription
        await self._is_reading.wait()
        obstacle = await self._try_to_take_back(name)
        # The warning says that this group was renamed to `name`, which does not fit one of its earlier names.
        if obstacle is not None and name not in subscription.earlier_groups:
            _warn_of_kept_retries(subscription.topic.name, subscription.group, name, obstacle)
        await asyncio.Event().wait()  # the subscription stops if one of its tasks ends

    async def _try_to_take_back(self, name: str) -> str | None:
        """Take over the offsets and waiting retries of the group `name`. Return None, or why that is not possible."""
        if name == HIDDEN_NAME:
            return "this login may not see it"
        try:
            has_taken_over = await self._make_takeover(name).run_once()
        except (KafkaError, UsageError) as error:
            if isinstance(error, KafkaError) and error.code is ErrorCode.INVALID_REQUEST:
                return "it belongs to another service, or was renamed again"
            return continue_message(f"they cannot be moved ({error}", ")")
        return None if has_taken_over else "it still runs, so both groups handle each record"


def _warn_of_kept_retries(topic: str, group: str, new_name: str, reason: str) -> None:
    """Log that a group with an old name cannot take back the work of its new name."""
    log.warning(
        "Group %r was renamed to %s, and reads %s again. That group keeps its waiting retries, because %s. If this is"
        " a rollback, stop that group, and move them: `%s`.",
        group,
        repr(new_name) if new_name else "another group",
        topic,
        reason,
        format_command("group rename", new_name or "NEW_NAME", group, options=["--retries-only"]),
    )
