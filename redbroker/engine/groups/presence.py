"""Stores which members of the SDK are present, and frees the work of those that are gone: `engine.presence`.

`engine/rules/presence.py` has the rule, and `lua/presence.lua` describes the data.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.presence import SUSPECTS_MAX, Sighting
from redbroker.engine.rules.share_group import ShareGroup

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.shares.shares import Shares

log = logging.getLogger(__name__)

LAST_CALLS_S = 0.5
"""How long a process that stops waits until the entries of its members are deleted."""
SUBSCRIBER = "="
"""The beginning of a holder that subscribes in Redis."""


def create_holder(*, is_subscriber: bool) -> str:
    """Return a new name for a connection: one that subscribes in Redis, or one of a client to a worker."""
    kind = SUBSCRIBER if is_subscriber else "+"
    return kind + secrets.token_hex(6)


class Probe(NamedTuple):
    """The era of a group, and members that may be absent. The era is empty if the caller's connection is closed.

    `next_ids` are the members whose connections the next probe should test.
    """

    era: str
    suspect_ids: tuple[str, ...] = ()
    next_ids: tuple[str, ...] = ()


def _decode_ids(member_ids: Sequence[bytes]) -> tuple[str, ...]:
    return tuple(map(bytes.decode, member_ids))


def _format_channel(keys: GroupKeys, member_id: str) -> bytes:
    return b"%b:%b" % (keys.presence, member_id.encode())


class Presence:
    """The presence of the members of all groups. All calls can be repeated, and raise KafkaError.

    `expire_members` removes members whose session has ended from their group, and aborts their transactions.
    """

    def __init__(
        self,
        groups: Groups,
        shares: Shares,
        topics: Topics,
        expire_members: Callable[[str, tuple[str, ...]], Awaitable[None]],
        *,
        is_embedded: bool,
    ) -> None:
        self._is_embedded = is_embedded
        self._groups = groups
        self._shares = shares
        self._topics = topics
        self._expire_members = expire_members
        self._tasks = TaskSet()

    def get_channel(self, group: str, member_id: str) -> bytes:
        """Return the channel to which a member on Redis subscribes."""
        return _format_channel(GroupKeys(self._shares.prefix, group), member_id)

    async def check(self, group: str, member_id: str, holder: str, suspect_ids: Sequence[str]) -> Sighting:
        """Store that a member is present with the connection `holder`, and return which others are absent.

        A member is absent if its connection has closed. The script looks at `suspect_ids` and at a random sample. It
        can only test the subscriptions of members that the call names, so those of the sample take a second call.
        """
        reply = await self._run("check", group, member_id=member_id, holder=holder, other_ids=suspect_ids)
        is_present, has_peers, group_epoch, era, absent_ids, untested_ids = reply
        if untested_ids:
            absent_ids += await self._run("test", group, era=era.decode(), other_ids=_decode_ids(untested_ids))
        return Sighting(
            is_present=bool(is_present),
            has_peers=bool(has_peers),
            group_epoch=group_epoch,
            era=era.decode(),
            absent_ids=_decode_ids(absent_ids),
        )

    async def probe(
        self, group: str, member_id: str, holder: str, member_count: int, other_ids: Sequence[str]
    ) -> Probe:
        """Look for members whose connection may have closed, to decide whether a `check` is needed. Store nothing.

        One probe serves all `member_count` members of the caller's connection `holder`; `member_id` is one of them.
        `other_ids` are the members to test, which the last probe has chosen as its `next_ids`.
        """
        reply = await self._run(
            "probe", group, member_id=member_id, holder=holder, member_count=member_count, other_ids=other_ids
        )
        era, suspect_ids, next_ids = reply
        return Probe(era.decode(), _decode_ids(suspect_ids[:SUSPECTS_MAX]), _decode_ids(next_ids))

    async def remove_gone(self, group: str, era: str, member_ids: Sequence[str]) -> None:
        """Let the sessions and job locks of these members expire now, if their connections are still closed.

        Nothing happens if the group's `era` has changed since they were found absent: a new one begins when living
        members may have lost their connections, too. Neither does it soon after another takeover of partitions, because
        a record that has killed one process may kill the next. Jobs that keep their lock after a disconnect, and
        permits, stay.
        """
        reply = await self._run("expire", group, era=era, other_ids=member_ids)
        gone_ids = _decode_ids(reply)
        if not gone_ids:
            return
        await self._expire_members(group, gone_ids)
        for gone_id in gone_ids:
            await self._expire_locks(group, gone_id)
            await self._run("forget", group, member_id=gone_id)
            log.info(
                "Group %r: member %s is disconnected. Others continue its work, except for jobs that keep their lock.",
                group,
                gone_id,
            )

    async def _expire_locks(self, group: str, member_id: str) -> None:
        """End the locks of a member in all partitions, if its group is a share group."""
        stored_group = await self._groups.get(group)
        if not isinstance(stored_group, ShareGroup):
            return
        for name in sorted(stored_group.read_topics):
            topic = self._topics.get(name)
            if topic is not None:
                shares = [self._shares.of(topic, partition, group) for partition in range(topic.partitions)]
                await asyncio.gather(*(share.expire_locks(member_id) for share in shares))

    def forget(self, group: str, member_id: str) -> asyncio.Task[None]:
        """Start to delete the entry of a member that ends in order. The task does not fail."""
        return self._tasks.start(self._try_to_run("forget", group, member_id, holder=""))

    def note_closed(self, group: str, member_id: str, holder: str) -> asyncio.Task[None]:
        """Start to store that the client of a worker has closed its connection. The task does not fail."""
        return self._tasks.start(self._try_to_run("close", group, member_id, holder))

    async def _try_to_run(self, action: str, group: str, member_id: str, holder: str) -> None:
        with contextlib.suppress(KafkaError):  # then the timeouts apply
            await self._run(action, group, member_id=member_id, holder=holder)

    def _run(
        self,
        action: str,
        group: str,
        *,
        member_id: str = "",
        holder: str = "",
        era: str = "",
        member_count: int = 1,
        other_ids: Sequence[str] = (),
    ) -> Awaitable[Any]:
        """Run one action of presence.lua, which tracks whether the members of a group have an open connection.

        A member that is connected to Redis subscribes to a channel of its own, and the script tests it by counting the
        subscribers. So it gets the channels of `other_ids`, and that of `member_id` if its connection, `holder`, is
        such a subscriber and not a connection to a worker.
        """
        keys = GroupKeys(self._shares.prefix, group)
        named_ids = (member_id, *other_ids) if holder.startswith(SUBSCRIBER) else other_ids
        channels = [_format_channel(keys, named_id) for named_id in named_ids]
        optional_keys = () if action == "probe" else (keys.head, keys.sessions, keys.beats)
        script_keys = (keys.presence, *optional_keys, *channels)
        args = (action, member_id, holder, era, int(self._is_embedded), member_count, len(channels))
        return self._groups.run(group, "presence", script_keys, args)

    async def close(self) -> None:
        """Wait briefly for the calls in the background, and cancel the rest."""
        await self._tasks.wait(LAST_CALLS_S)
        await self._tasks.stop()
