"""The option `whole_history`: a group never passes over a record that was deleted before it has handled it.

The rule is checked before the group joins, so that a refusal stores nothing. From the join on, the default retention
waits for the group. The fetcher checks again for each new partition, and whenever its position is deleted.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.admin.client import make_cluster
from redbroker.admin.history import Gap, describe_gaps, load_gaps
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.group_position import find_done_end

if TYPE_CHECKING:
    from redbroker.client.connection import Connection
    from redbroker.engine.groups.offsets import Committed

FIX = (
    "Fix: to handle only the records that are left, remove whole_history=True. To keep all records from now on, set"
    " retention.ms=-1 on the topic."
)


class WholeHistory:
    """Compares the position of one group with what its topic has lost."""

    def __init__(self, connection: Connection, *, group: str, topic: str) -> None:
        self._engine = connection.engine
        self._cluster = make_cluster(connection, ADMIN_EXTENSIONS)
        self._group = group
        self._topic_name = topic

    async def require(self) -> None:
        """Raise OFFSET_OUT_OF_RANGE if deleted records follow the group's commits. Raises other KafkaErrors, too."""
        gaps = await self._load_gaps()  # first: other members may commit meanwhile
        if not gaps:
            return
        partitions = [TopicPartition(self._topic_name, partition) for partition in gaps]
        commits = await self._engine.offsets.fetch(self._group, partitions)
        if refusal := self._judge(gaps, commits):
            raise refusal

    async def find_refusal(self, positions: Mapping[TopicPartition, Committed]) -> KafkaError | None:
        """Return the error that stops the group if deleted records follow these positions. Raises KafkaError."""
        own_positions = {key: position for key, position in positions.items() if key.topic == self._topic_name}
        if not own_positions:  # a retry topic loses its beginning whenever retries are done
            return None
        return self._judge(await self._load_gaps(), own_positions)

    async def _load_gaps(self) -> dict[int, Gap]:
        topic = await self._engine.topics.find(self._topic_name)
        return {} if topic is None else await load_gaps(self._cluster, topic)

    def _judge(self, gaps: Mapping[int, Gap], commits: Mapping[TopicPartition, Committed]) -> KafkaError | None:
        missed_gaps = []
        for (_, partition), commit in commits.items():
            offset = max(0, commit.offset)  # without a commit, the group needs the first record
            if partition in gaps and gaps[partition].is_ahead_of(offset, find_done_end(offset, commit.metadata)):
                missed_gaps.append(gaps[partition])
        if not missed_gaps:
            return None
        loss = describe_gaps(self._topic_name, missed_gaps)
        message = f"Group {self._group!r} has whole_history=True, and would miss records. {loss}. {FIX}"
        return KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE, message)
