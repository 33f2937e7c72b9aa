"""What an app needs for a queue besides topics and their logs: `RedisStore` has it, and so has `RemoteStore`.

`Calls` is also the format of the API CallQueues: a worker checks the arguments against these annotations. So the names
of methods and parameters stay, and a new parameter has a default.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, Protocol

from pydantic import Field

from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.activity import Part
from redbroker.engine.shares.delayed import APPENDED, ID_CHARACTERS, UNIQUE_KEY_BYTES_MAX
from redbroker.engine.shares.results import StoredJob
from redbroker.engine.shares.shares import TOGETHER_MAX, Acknowledgement, AcquiredRange, ShareLimits

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.engine.shares.reader import Delivery, ShareRules
    from redbroker.machines.share_group import ShareHeartbeat

IN_FLIGHT_MAX = 200_000
SENT_MAX = 500
Id = Annotated[str, Field(pattern=f"^[0-9a-f]{{{ID_CHARACTERS}}}$")]
Text = Annotated[str, Field(max_length=UNIQUE_KEY_BYTES_MAX)]
Ms = Annotated[int, Field(ge=0, le=APPENDED // 2)]
LockMs = Annotated[int, Field(ge=-1, le=APPENDED // 2)]
Offset = Annotated[int, Field(ge=-1, le=2**53)]
Count = Annotated[int, Field(ge=0, le=IN_FLIGHT_MAX)]
Ending = tuple[Literal["accept", "release", "return", "renew"], Offset, Offset, Ms]
Wait = Callable[[], Coroutine[Any, Any, object]]
Partitions = Sequence[tuple[Topic, int]]


class Calls(Protocol):
    """They raise KafkaError, and all but `cancel_unique` can be repeated. `number` is that of a partition."""

    async def create(self, priorities: bool) -> None:
        """Create the share group, unless there is a group with its name."""

    async def add(
        self, topic: Topic, number: int, id: Id, data: bytes, due_ms: Ms, delay_ms: Ms, unique: Text, findable: bool
    ) -> str:
        """See `Delayed.add`. `data` is the batch."""

    async def register(
        self,
        topic: Topic | None,
        number: int,
        id: Id,
        offset: Offset,
        unique: Text,
        *,
        function: Text,
        keep_ms: Ms,
        due_ms: Ms,
        delay_ms: Ms,
        durable: bool,
        data: bytes = b"",
    ) -> None:
        """Store the `Origin` of a job with `result=`. `data` is its call."""

    async def schedule(self, topic: Topic, name: Text, text: Text, data: bytes) -> bool:
        """Store a schedule in place of those with its name, of any priority. False: repeat the call."""

    async def scheduled(self, topic: Topic) -> dict[str, str]:
        """The function of each of the next schedules, or an empty text."""

    async def send_due(
        self, topic: Topic, sent: Annotated[list[str], Field(max_length=SENT_MAX)]
    ) -> tuple[list[str], int | None]:
        """Send the jobs of some due schedules, unless all were just `sent`. Returns their names, and `wait_ms`."""

    async def read(self, id: Id) -> StoredJob | None:
        """All that is stored of a job. With an empty name, the store finds those of any queue."""

    async def find(self, topic: Topic, number: int, id: Id, offset: Offset, unique: Text, *, is_known: bool) -> str:
        """One of `REASONS`, or an empty text if a result can still come. `is_known`: that the job stores one."""

    async def cancel(self, topic: Topic | None, number: int, id: Id, offset: Offset, unique: Text, keep_ms: Ms) -> bool:
        """See `QueueChanges.cancel_by_id`."""

    async def cancel_unique(self, topic: Topic, unique: Text) -> bool:
        """See `QueueChanges.cancel_unique`."""

    async def begin_unique(self, topic: Topic, number: int, offset: Offset, id: Text, unique: Text) -> bool:
        """See `Delayed.begin`."""

    async def begin(self, id: str, attempt: Count, lock_ms: Ms, keep_ms: Ms) -> bool:
        """See `Results.begin`."""

    async def note(
        self, id: str, lock_ms: LockMs = -1, delay_ms: Ms = 0, error: Text | None = None, data: bytes = b""
    ) -> bool:
        """See `Results.note`. `data` is the progress."""

    async def end(self, id: str, level: Text, keep_ms: Ms, data: bytes) -> None:
        """Store a result, with as many copies as the topic `level` has. Without `data`, the job was cancelled."""

    async def acknowledge(
        self,
        topic: Topic,
        number: int,
        member: Annotated[str, Field(max_length=36)],
        limits: tuple[Ms, Count],
        endings: Annotated[list[Ending], Field(max_length=TOGETHER_MAX)],
    ) -> list[int]:
        """See `SharePartition.acknowledge`. `limits` are `lock_ms` and `in_flight_max`."""

    async def copied(self, topic: Topic, number: int, first: Offset, last: Offset, exhausted: bool) -> None:
        """Finish jobs whose dead letters are stored. They had all their attempts, or were rejected."""

    async def report(self, part: Part, texts: Annotated[dict[Text, bytes], Field(max_length=1_000)]) -> None:
        """See `Activity.store`."""


class Share(Protocol):
    """See `SharePartition`."""

    @property
    def topic_partition(self) -> tuple[Topic, int]: ...
    async def acknowledge(self, member: str, limits: ShareLimits, ends: Sequence[Acknowledgement], /) -> list[int]: ...


OnDead = Callable[[Share, Sequence[AcquiredRange]], None]


class Reader(Protocol):
    """See `ShareReader`."""

    new_first: bool

    @property
    def unread(self) -> int: ...
    @property
    def oldest_ms(self) -> int | None: ...
    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None: ...
    def share(self, topic: Topic, number: int) -> Share: ...
    async def read(self, of: Partitions, /, *, max_records: int, max_bytes: int) -> list[Delivery | KafkaError]: ...
    async def wait(self, partitions: Partitions, timeout_s: float) -> object: ...
    async def look(self, partitions: Partitions) -> None: ...
    async def close(self) -> None: ...


class QueueStore(Calls, Protocol):
    """One queue. The object is cheap, and has no state."""

    @property
    def is_plain(self) -> bool:
        """Whether the brokers have only Kafka's share groups. It is known after `configs`."""

    async def configs(self) -> Mapping[str, str]:
        """Those that are set on the share group."""

    async def configure(self, configs: Mapping[str, str]) -> None:
        """Set some."""

    async def heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        """Returns the member's epoch, the ids of its topics if they are new, and the wait for the next heartbeat."""

    def reader(
        self, member: str, rules: Callable[[], ShareRules], on_dead: OnDead, now_s: Callable[[], float]
    ) -> Reader:
        """Locks jobs for a member."""

    def watch_schedules(self, topic: Topic) -> Wait:
        """A wait that ends if `send_due` may have another result than now."""

    async def wait(self, id: str, timeout_s: float, instead: Callable[[], Awaitable[bytes | None]]) -> bytes | None:
        """See `Results.wait`."""

    async def wait_for_cancel(self, id: str) -> None:
        """See `Results.wait_for_cancel`."""

    async def delete_finished(self, topic: Topic, number: int, keep_ms: int, now_ms: int) -> None:
        """Delete the finished jobs that are older than `keep_ms`."""
