"""Share sessions (KIP-932): what a worker knows about a member of a share group that fetches from it.

    epoch   meaning
     0      begins a session; an older one of the member ends
     n > 0  the next request of the session: 1, 2, … 2^31-1, 1, …
    -1      ends the session

ShareFetch and ShareAcknowledge have the same session and count its epoch together. Sessions are only in the memory of
one worker. If a member moves to another worker, it receives SHARE_SESSION_NOT_FOUND once, and begins a new session.

When a session ends, or its client disconnects, the records that the member has acquired are released. If the worker
dies, this happens when their locks end.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.metadata.creators import CREATOR, limit_for
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.engine.shares.reader import ShareReader
from redbroker.engine.shares.shares import AT_ONCE, ShareRules

if TYPE_CHECKING:
    from redbroker.broker.state.connection_state import ConnectionState
    from redbroker.engine import Engine
    from redbroker.engine.shares.dead_letters import MayWrite

log = logging.getLogger(__name__)

BEGIN_EPOCH = 0
END_EPOCH = -1
EPOCH_MAX = 2**31 - 1

Partition = tuple[UUID, int]


class ShareSession:
    """A member's session. `partitions` are those that it reads, in the order in which they are served.

    The member may have locked records of the partitions in `holding`.
    """

    __slots__ = ("connection", "epoch", "group", "holding", "may_write", "member", "partitions", "reader", "user")

    def __init__(self, engine: Engine, group: str, member: str, connection: ConnectionState, user: str) -> None:
        self.group = group
        self.member = member
        self.connection = connection
        self.user = user
        self.epoch = 1
        self.may_write: MayWrite = lambda name: False  # each ShareFetch sets it for its client

        async def group_exists() -> bool:
            await engine.topics.reload()  # also loads the group's newest configs, which set its start offset
            return isinstance(await engine.groups.get(group), ShareGroup)

        self.partitions: dict[Partition, None] = {}  # an ordered set
        self.holding: set[Partition] = set()
        self.reader = ShareReader(
            engine.shares,
            engine.log,
            group,
            member,
            rules=lambda: ShareRules.of(engine.topics.configs.group_settings(group)),
            on_dead=lambda share, ranges: engine.dead_letters.copy(share, ranges, self.may_write),
            recent=True,
            exists=group_exists,
        )

    def change_partitions(self, added: Iterable[Partition], removed: Iterable[Partition], partitions_max: int) -> None:
        """Add and remove partitions. If more than `partitions_max` remain, remove all and raise INVALID_REQUEST.

        The limit is above the number of partitions in the cluster. It keeps a client from filling the worker's memory
        with partitions that do not exist.
        """
        self.partitions |= dict.fromkeys(added)
        for partition in removed:
            self.partitions.pop(partition, None)
        if len(self.partitions) > partitions_max:
            self.partitions.clear()
            message = f"A share session cannot have more than {partitions_max:,} partitions. The cluster has fewer."
            raise KafkaError(ErrorCode.INVALID_REQUEST, message)

    def note_served(self, partitions: Iterable[Partition]) -> None:
        """Remember that the member has received records of these partitions, and move them behind the others."""
        for partition in partitions:
            self.holding.add(partition)
            if partition in self.partitions:
                del self.partitions[partition]
                self.partitions[partition] = None


class ShareSessions:
    """All share sessions of one worker, at most `sessions_max`. One client has at most a quarter of them.

    Beyond `sessions_max`, there is a small reserve for users with few sessions (`limit_for`), so that one user cannot
    keep all others out.
    """

    def __init__(self, engine: Engine, sessions_max: int) -> None:
        self.sessions_max = sessions_max
        self._engine = engine
        self._sessions: dict[tuple[str, str], ShareSession] = {}
        self._releasing = TaskSet()

    def begin(self, group: str, member: str, connection: ConnectionState) -> ShareSession:
        """Begin a session, in place of an earlier one of the member. It ends at the latest with its connection.

        Raises SHARE_SESSION_LIMIT_REACHED if the worker, the user or this connection has too many.
        """
        self._sessions.pop((group, member), None)
        user, super_user = CREATOR.get()  # the user whose request is being handled
        connection_count = sum(session.connection is connection for session in self._sessions.values())
        user_count = sum(session.user == user for session in self._sessions.values())
        limit = limit_for(self.sessions_max, user_count, super_user=super_user)
        connection_has_over_a_quarter = connection_count * 4 > self.sessions_max
        if len(self._sessions) >= limit or connection_has_over_a_quarter:
            message = (
                f"This worker has {len(self._sessions)} share sessions, {user_count} of {user}"
                f" and {connection_count} of this client. fix: increase share_sessions_max."
            )
            raise KafkaError(ErrorCode.SHARE_SESSION_LIMIT_REACHED, message)
        session = ShareSession(self._engine, group, member, connection, user)
        self._sessions[group, member] = session
        connection.on_end = lambda: self._end_sessions_of_connection(connection)
        return session

    def advance(self, group: str, member: str, epoch: int) -> ShareSession:
        """Return the member's existing session for a request with this epoch, and advance it to the next epoch.

        With `END_EPOCH`, only return it. Raises KafkaError if there is no session, or if it has another epoch.
        """
        session = self._sessions.get((group, member))
        if session is None:
            raise KafkaError(ErrorCode.SHARE_SESSION_NOT_FOUND, "This worker has no session of the member.")
        if epoch != END_EPOCH:
            if epoch != session.epoch:
                raise KafkaError(
                    ErrorCode.INVALID_SHARE_SESSION_EPOCH, f"The session has epoch {session.epoch}, not {epoch}."
                )
            session.epoch = session.epoch + 1 if session.epoch < EPOCH_MAX else 1
        return session

    async def end(self, session: ShareSession) -> None:
        """End a session, and release what the member has acquired."""
        if self._sessions.get((session.group, session.member)) is session:
            del self._sessions[session.group, session.member]
        await self.release(session, {*session.partitions, *session.holding})

    async def release(self, session: ShareSession, partitions: Collection[Partition]) -> None:
        """Release the records that the member has acquired in these partitions. A failure is only logged."""
        session.holding.difference_update(partitions)
        share_partitions = []
        for topic_id, index in partitions:
            topic = self._engine.topics.by_id(topic_id)
            if topic is not None and 0 <= index < topic.partitions:
                share_partitions.append(self._engine.shares.of(topic, index, session.group))
        for chunk in split_into_chunks(share_partitions, AT_ONCE):
            try:
                await asyncio.gather(*(share_partition.release_member(session.member) for share_partition in chunk))
            except KafkaError as error:  # the locks end by themselves
                log.info("Records of a member of group %r could not be released: %s", session.group, error)

    def _end_sessions_of_connection(self, connection: ConnectionState) -> None:
        """End all sessions of a connection in the background."""
        sessions = [session for session in self._sessions.values() if session.connection is connection]
        for session in sessions:
            self._releasing.start(self.end(session))
