"""Remembers what the failed attempts of a record have stored, so that the next attempt does not send it again.

    SendMemory ──► RecordSends, for each record that is not done ──► SendGroup, for each attempt ──► StoredSend
    CallSends: one call. Each of its sends takes an equal one from an earlier group into its own, or else adds a new one

A stored send is in one group, and moves only to later ones. So it stands for at most one send of each attempt.

In a batch, a send outside of `with record:` may stem from any record of the call, so these share its group. A half of
the batch takes its sends from there. If a record is done and others of the same call are not, these must not skip what
may be its send, so their group is dropped.

Forgetting is always safe: it costs a duplicate, and never an event.
"""

import contextlib
import hashlib
import itertools
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Any

from redbroker.app.handlers.batch_context import CURRENT_BLOCK, Block
from redbroker.app.sending.handler_call import StoredSend
from redbroker.base.types import AFTER_SET_HEADER, TopicPartition
from redbroker.client.failure_headers import HEADER_PREFIX, Headers, History, parse_history
from redbroker.client.types import ConsumerRecord, EncodedHeaders

SIZE_MAX = 500_000
"""How much one subscription remembers. A send counts 1, which is about 300 bytes, and a record `RECORD_SIZE`."""
RECORD_SIZE = 2
GROUP_SENDS_MAX = 100_000
"""So one record cannot take the memory of all others."""
GROUPS_MAX = 16
"""Of one record. Old groups have only sends that no attempt has repeated since, such as those with the time in them."""
UNDIGESTED_BYTES_MAX = 2 << 20
"""Up to so much, a first attempt only lists its sends. Most succeed, and then need no digests."""
LISTED_SEND_BYTES = 400
OVERDUE_MS = 3_600_000
"""A retry that has not arrived so long after it was due has probably gone to another process."""
HEADERS_OF_ATTEMPT = (HEADER_PREFIX, AFTER_SET_HEADER, "traceparent", "tracestate")
"""RedBroker sets these, and a handler may pass them on. They can differ between attempts, so they are not compared."""

Content = tuple[tuple[Any, ...], bytes | None, bytes | None, EncodedHeaders]
"""What two equal sends have in common: the options, including the topic, and the key, value and headers."""
ListedSend = tuple[Block | None, Content, StoredSend]
Position = tuple[str, int, int, int]
"""The topic, partition, offset and timestamp of a record. Unlike its origin, no other record has the same."""


class SendGroup:
    """The stored sends of one call for the same records, by digest. It is dropped if `owner_count` is 0."""

    __slots__ = ("call_number", "owner_count", "send_count", "sends")

    def __init__(self, call_number: int, owner_count: int) -> None:
        self.call_number = call_number
        self.owner_count = owner_count
        self.sends: dict[bytes, list[StoredSend]] = {}
        self.send_count = 0


class RecordSends:
    """The groups with sends that may stem from one record, the oldest first."""

    __slots__ = ("follower", "groups", "is_forgotten")

    def __init__(self) -> None:
        self.groups: list[SendGroup] = []
        self.is_forgotten = False
        self.follower: RecordSends | None = None
        """The next record of its key, if a batch has had both."""


class SendMemory:
    """The stored sends of the records of one subscription that are not done.

    choose_key  returns the key by which a record waits for others
    """

    def __init__(self, topic: str, choose_key: Callable[[ConsumerRecord], Hashable]) -> None:
        self._topic = topic
        self.choose_key = choose_key
        self._records: dict[Position, RecordSends] = {}
        self._in_retry_topics = OrderedDict[History, RecordSends]()  # their positions are unknown until they arrive
        self._call_numbers = itertools.count()
        self.lock = threading.RLock()
        """A handler may send through another app, whose event loop runs in another thread."""
        self.size = 0
        """How much is remembered: see `SIZE_MAX`."""

    # --- for the processors --------------------------------------------------------------------------------------

    def begin(self, records: Sequence[ConsumerRecord]) -> CallSends:
        """Return what notes the sends of a call with these records, and finds those of their earlier attempts."""
        sends = CallSends(self, records)
        if self.size:
            self._receive_retries(records)
            if any(_locate(record) in self._records for record in records):
                sends.remember()
        return sends

    @contextlib.contextmanager
    def hand_over(self, record: ConsumerRecord, headers: Headers, now_ms: int) -> Iterator[None]:
        """Keep the sends of a record for its copy with these headers, which the block stores in a retry topic."""
        self._forget_overdue_retries(now_ms)
        retry = parse_history(record._replace(headers=headers))
        if retry not in self._in_retry_topics and (owner := self._records.pop(_locate(record), None)):
            self._in_retry_topics[retry] = owner  # already now: the copy can arrive before its send returns
        try:
            yield
        except Exception:  # the record waits in its place
            if owner := self._in_retry_topics.pop(retry, None):
                self._records[_locate(record)] = owner
            raise

    def forget(self, records: Iterable[ConsumerRecord], kept_groups: Collection[SendGroup] = ()) -> None:
        """Forget these records, which are done, and all that they may have sent. Other records keep `kept_groups`."""
        for record in records:
            if owner := self._records.pop(_locate(record), None):
                self._forget(owner, kept_groups)

    def forget_partitions(self, partitions: Collection[TopicPartition]) -> None:
        """Forget the records of partitions that have left this member. A failover may have lost their sends."""
        lost = set(partitions)
        for position in [position for position in list(self._records) if position[:2] in lost]:
            self._forget(self._records.pop(position))
        for retry in [retry for retry in self._in_retry_topics if (self._topic, retry.partition) in lost]:
            self._forget(self._in_retry_topics.pop(retry))

    # --- for `CallSends` -----------------------------------------------------------------------------------------

    def number_call(self) -> int:
        """Count a call, and return a number that is higher than that of each earlier one."""
        return next(self._call_numbers)

    def register(self, record: ConsumerRecord) -> RecordSends:
        """Begin to remember a record unless that is so, and return its sends. Without room, it is forgotten at once."""
        position = _locate(record)
        owner = self._records.get(position)
        if owner is not None:
            return owner
        owner = RecordSends()
        if self.size + RECORD_SIZE > SIZE_MAX:
            owner.is_forgotten = True
        else:
            self._records[position] = owner
            self.size += RECORD_SIZE
        return owner

    def open_group(self, call_number: int, owners: Collection[RecordSends]) -> SendGroup:
        """Give these records a new group, and return it. If one of them is forgotten, it is dropped at once."""
        if any(owner.is_forgotten for owner in owners):
            return SendGroup(call_number, owner_count=0)
        group = SendGroup(call_number, len(owners))
        for owner in owners:
            owner.groups = [*(earlier for earlier in owner.groups if earlier.owner_count), group]
            if len(owner.groups) > GROUPS_MAX:
                self.drop_group(owner.groups.pop(0))
        return group

    def add(self, group: SendGroup, digest: bytes, send: StoredSend) -> None:
        """Add a send to a group, if there is room."""
        if group.owner_count and group.send_count < GROUP_SENDS_MAX and self.size < SIZE_MAX:
            group.sends.setdefault(digest, []).append(send)
            group.send_count += 1
            self.size += 1

    def take(self, groups: Iterable[SendGroup], digest: bytes, call_number: int) -> StoredSend | None:
        """Remove a send with this digest from one of the groups that earlier calls have opened, and return it."""
        for group in groups:
            equal_sends = group.sends.get(digest)
            if equal_sends is None or group.call_number >= call_number:
                continue
            send = equal_sends.pop(0)
            if not equal_sends:
                del group.sends[digest]
            group.send_count -= 1
            self.size -= 1
            if not group.send_count:
                self.drop_group(group)
            return send
        return None

    def drop_group(self, group: SendGroup) -> None:
        """Forget the sends of a group, for all its records."""
        self.size -= group.send_count
        group.sends.clear()
        group.send_count = 0
        group.owner_count = 0

    # --- inside --------------------------------------------------------------------------------------------------

    def _receive_retries(self, records: Sequence[ConsumerRecord]) -> None:
        """Give records from a retry topic what `hand_over` has kept for them."""
        if not self._in_retry_topics or records[0].topic == self._topic:
            return
        for record in records:
            position = _locate(record)
            if position not in self._records and (owner := self._in_retry_topics.pop(parse_history(record), None)):
                self._records[position] = owner

    def _forget_overdue_retries(self, now_ms: int) -> None:
        while self._in_retry_topics:
            oldest = next(iter(self._in_retry_topics))
            if oldest.due_ms + OVERDUE_MS > now_ms:
                break
            self._forget(self._in_retry_topics.pop(oldest))

    def _forget(self, owner: RecordSends, kept_groups: Collection[SendGroup] = ()) -> None:
        with self.lock:
            while owner.groups:
                group = owner.groups.pop()
                if group in kept_groups:
                    group.owner_count -= 1
                else:
                    self.drop_group(group)
            owner.is_forgotten = True
            self.size -= RECORD_SIZE


class CallSends:
    """Notes the sends of one call, and finds the equal ones of earlier attempts."""

    __slots__ = (
        "_earlier_groups",
        "_groups",
        "_has_new_shared_send",
        "_listed",
        "_listed_bytes",
        "_memory",
        "_number",
        "_owners",
        "_records",
    )

    def __init__(self, memory: SendMemory, records: Sequence[ConsumerRecord]) -> None:
        self._memory = memory
        self._records = records
        self._listed: list[ListedSend] | None = []  # None after `remember`
        self._listed_bytes = 0

    def claim(
        self,
        options: tuple[Any, ...],
        key: bytes | None,
        value: bytes | None,
        headers: EncodedHeaders,
        *,
        is_late: bool,
    ) -> StoredSend:
        """Note a send, and return the equal one of an earlier attempt that it stands for, or else a new one.

        options  all else that must be equal. They must not change later, and their `repr` must show each difference
        is_late  whether the call has ended, and a task or thread of it goes on
        """
        block = CURRENT_BLOCK.get()
        content = options, key, value, headers
        listed = self._listed
        if listed is not None:
            self._listed_bytes += LISTED_SEND_BYTES + len(key or b"") + len(value or b"")
            for _, header in headers:
                self._listed_bytes += len(header or b"")
            if self._listed_bytes <= UNDIGESTED_BYTES_MAX:
                send = StoredSend()
                listed.append((block, content, send))
                return send
            if is_late:  # its records may be done, and then nothing would free the memory
                return StoredSend()
            self.remember()
        digest = _compute_digest(block, content)
        with self._memory.lock:
            send = self._take_earlier(block, digest) or StoredSend()
            if send.outcome is None:
                self._drop_sends_of_followers(block)
            self._memory.add(self._prepare_group(block), digest, send)
        return send

    def remember(self) -> None:
        """Move the sends so far into the memory, where later ones go, too. Call it if a record must run again."""
        with self._memory.lock:
            listed = self._listed
            self._listed = None
            if listed is not None:
                self._register(listed)

    def end_batch(self, left_offsets: Collection[int]) -> None:
        """Remember the sends of the records of a batch that are left to do, and forget those that are done."""
        if self._listed is not None and not left_offsets:
            return
        self.remember()
        with self._memory.lock:
            self._link_followers()
            # A record that is done has taken its sends out of earlier groups. So the rest of such a group stays for its
            # records that this call has not had. If there are none, the group is dropped with the record.
            called_counts = Counter(group for owner in self._owners.values() for group in owner.groups)
            wider_groups = {group for group, count in called_counts.items() if count < group.owner_count}
            done_records = [record for record in self._records if record.offset not in left_offsets]
            self._memory.forget(done_records, kept_groups=wider_groups)

    # --- inside --------------------------------------------------------------------------------------------------

    def _register(self, listed: list[ListedSend]) -> None:
        """Register the records of this call in the memory, with the sends that were only listed so far."""
        memory = self._memory
        self._has_new_shared_send = False
        self._number = memory.number_call()
        self._owners = {record.offset: memory.register(record) for record in self._records}
        self._groups: dict[int | None, SendGroup] = {}  # by the offset of the block's record
        earlier_groups = (group for owner in self._owners.values() for group in reversed(owner.groups))
        self._earlier_groups = list(dict.fromkeys(earlier_groups))  # in the order in which a handler needs them
        for block, content, send in listed:
            memory.add(self._prepare_group(block), _compute_digest(block, content), send)

    def _list_owners(self, block: Block | None) -> Collection[RecordSends]:
        """Return the records from which a send may stem: that of its `with record:`, or else all."""
        return self._owners.values() if block is None else [self._owners[block.record._stored.offset]]

    def _take_earlier(self, block: Block | None, digest: bytes) -> StoredSend | None:
        """Take an equal send that may stem from the same records out of its group, and return it.

        The latest group of a record comes first, because it has taken the first ones of several equal sends.
        """
        owners = self._list_owners(block)
        if len(owners) > 1:
            return self._memory.take(self._earlier_groups, digest, self._number)
        [owner] = owners  # a thread that has timed out may have given it another group since this call began
        return self._memory.take(reversed(owner.groups), digest, self._number)

    def _prepare_group(self, block: Block | None) -> SendGroup:
        """Return the group for this call's sends in a block, or outside of blocks. Open it if there is none."""
        offset = None if block is None else block.record._stored.offset
        group = self._groups.get(offset)
        if group is None or not group.owner_count:
            group = self._memory.open_group(self._number, self._list_owners(block))
            self._groups[offset] = group
        return group

    def _link_followers(self) -> None:
        """Link each record of the batch to the next one of its key."""
        latest_by_key: dict[Hashable, RecordSends] = {}
        for record in self._records:
            key = self._memory.choose_key(record)
            owner = self._owners[record.offset]
            if key in latest_by_key:
                latest_by_key[key].follower = owner
            latest_by_key[key] = owner

    def _drop_sends_of_followers(self, block: Block | None) -> None:
        """Let the later records of a key send again, because an earlier one is about to store something new.

        A batch handler can send for them before the earlier one has succeeded. If they skipped those sends, the older
        value would be the last one.
        """
        if block is None:
            if self._has_new_shared_send:  # this saves a pass over the batch for each further send
                return
            self._has_new_shared_send = True
        for owner in self._list_owners(block):
            while (follower := owner.follower) is not None:
                for group in follower.groups:
                    if group.call_number < self._number:
                        self._memory.drop_group(group)
                owner.follower = follower.follower
                follower.follower = None


def _locate(record: ConsumerRecord) -> Position:
    return record.topic, record.partition, record.offset, record.timestamp_ms


def _compute_digest(block: Block | None, content: Content) -> bytes:
    """Return a hash that only equal sends share. One in a block equals none outside, which may be another record's."""
    options, key, value, headers = content
    own_headers = [header for header in headers if not header[0].startswith(HEADERS_OF_ATTEMPT)]
    description = repr((block is None, options, key, own_headers, value is None))
    digest = hashlib.blake2b(description.encode(), digest_size=16)
    digest.update(value or b"")
    return digest.digest()
