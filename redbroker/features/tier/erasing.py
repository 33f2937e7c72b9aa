"""Erases the records of a key from the objects of a partition. The caller has erased them in Redis before.

Each object in the partition's folder is searched, whether the log uses it or not. If it has such records:

    1. tier_erase_begin.lua   take the lease, so that nothing else writes an object
    2. put, and read it back  the same object without these records. Its name differs only in the token
    3. tier_replace.lua       let Redis use the new name, and wait for the replicas
    4. delete                 the old object

So the bucket has all other records after each step, and a recovery may choose either object. An object is not
overwritten, because readers keep its head, and would find other blocks than it describes.

The search needs no lease, so copying goes on. But a copy may have read the records before they were erased in Redis,
and another erasure may rewrite an object that has them. Both hold the lease. So the folder is listed under the lease,
again and again, until it has no new object.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.erasure.selection import ErasedBatch, Selection, erase_from_batch, split_off_filler
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.partitions import StoredBatch, split_batches
from redbroker.engine.log.recent import Slice
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.bucket import TIMEOUT_S, Bucket, MissingObject
from redbroker.features.tier.copying import upload_object
from redbroker.features.tier.listing import read_objects
from redbroker.features.tier.log_object import HEAD_BYTES, DamagedObject, Head, ObjectWriter, check_blocks
from redbroker.features.tier.objects import LogObject, create_token, format_partition_path
from redbroker.features.tier.owner import OWNED, WAITING, Owner
from redbroker.features.tier.parts import PART_BLOCKS
from redbroker.features.tier.reading import load_head
from redbroker.features.tier.restoring import parse_names
from redbroker.features.tier.tier import WorkerTier

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.partition import Partition

NAMES_AT_ONCE = 1_000
LEASE_POLL_S = 0.05
LEASE_WAIT_S = 120.0
UPLOAD_S_MAX = TIMEOUT_S
"""For so long, a copy that has lost its lease may still upload its object."""
UPLOAD_POLL_S = 1.0
ROUNDS_MAX = 200
ELSEWHERE = "Or erase through a worker, with --bootstrap-server or a kafka:// URL."


class BucketErasure:
    """Implements the engine's `BucketEraser`, which describes each method. This process itself uses the bucket."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._bucket: Bucket | None = None

    async def check(self, partition: Partition) -> bool:
        return await self._open_folder(partition) is not None

    async def find(self, partition: Partition, selection: Selection) -> AsyncIterator[int]:
        if folder := await self._open_folder(partition):
            async for offset in folder.find(selection):
                yield offset

    async def erase(self, partition: Partition, selection: Selection, end_offset: int) -> int:
        folder = await self._open_folder(partition)
        return await folder.erase(selection, end_offset) if folder else 0

    async def _open_folder(self, partition: Partition) -> PartitionFolder | None:
        """Return the folder of a partition, or None if it has none. Raises KafkaError if it cannot be changed."""
        engine = self._engine
        keys = partition.keys
        if not partition.topic.tiered and not await engine.storage.call(keys.objects, "EXISTS", *keys.tier):
            return None
        try:
            if self._bucket is None:
                tier = engine.part(WorkerTier)
                self._bucket = tier.bucket or await tier.find_bucket()
            if self._bucket is None:
                raise KafkaError(ErrorCode.INVALID_CONFIG, "the cluster has no bucket. fix: set tier_url")
            owner = Owner(engine.storage, MetaKeys(engine.settings.key_prefix), self._bucket, engine.cluster_id)
            ownership = await owner.compare()
        except KafkaError as error:
            raise _build_error(partition, f"{error.message.rstrip('.')}. {ELSEWHERE}") from None
        if ownership == WAITING:
            raise _build_error(partition, " ".join((*owner.explain(ownership), "fix: repeat the erasure then")))
        if ownership != OWNED:
            raise _build_error(partition, " ".join(owner.explain(ownership)))
        # In its first minutes, a cluster has no owner token. Then only this shows that a folder is not the workers'.
        has_objects = await engine.storage.call(keys.objects, "EXISTS", keys.objects)
        if has_objects and engine.cluster_id not in await self._bucket.list_folders():
            fix = "fix: run this where the folder of the workers is mounted"
            raise _build_error(partition, f"{self._bucket.url} has no object of this cluster. {fix}. {ELSEWHERE}")
        return PartitionFolder(engine, self._bucket, partition)


class Lease(NamedTuple):
    """The lease of a partition."""

    arguments: tuple[bytes, str, int, bytes]
    """What a script needs to renew it."""
    discarded: list[LogObject]
    """The objects that were discarded within `UPLOAD_S_MAX`."""


class PartitionFolder:
    """The objects of one partition in the bucket."""

    def __init__(self, engine: Engine, bucket: Bucket, partition: Partition) -> None:
        self._engine = engine
        self._storage = engine.storage
        self._bucket = bucket
        self._partition = partition
        self._path = format_partition_path(engine.cluster_id, partition.topic.id, partition.name.partition)

    async def find(self, selection: Selection) -> AsyncIterator[int]:
        """Yield the offsets of the selected records that are only in the bucket, in ascending order."""
        only_in_bucket = await self._load_offsets_only_in_bucket()
        is_in_log = await self._list_objects()
        for log_object in sorted(is_in_log):
            if not is_in_log[log_object] or log_object.first_offset >= only_in_bucket.stop:
                continue
            with suppress(MissingObject):  # retention or another erasure has deleted it
                async for offset in self._search(log_object, selection, end_offset=None):
                    if offset in only_in_bucket:
                        yield offset

    async def erase(self, selection: Selection, end_offset: int) -> int:
        """Erase the selected records from all objects. Return how many of them were only in the bucket.

        In the log, the records from `end_offset` on stay. Other objects can have these offsets from before a failover.
        """
        only_in_bucket = await self._load_offsets_only_in_bucket()
        erased_count = 0
        searched: set[LogObject] = set()
        uploads: set[LogObject] | None = None  # may still arrive; later copies have read the erased log
        uploads_end_s = 0.0
        for _ in range(ROUNDS_MAX):
            async with self._hold_lease() as lease:
                if uploads is None:
                    uploads = set(lease.discarded)
                    uploads_end_s = time.monotonic() + UPLOAD_S_MAX
                have_uploads_ended = time.monotonic() >= uploads_end_s
                await self._bucket.delete_unfinished(self._path)
                is_in_log = await self._list_objects()
            uploads -= is_in_log.keys()
            unsearched = [
                log_object
                for log_object in sorted(is_in_log.keys() - searched)
                if log_object.first_offset < end_offset or not is_in_log[log_object]
            ]
            if not unsearched:
                if not uploads or have_uploads_ended:
                    return erased_count
                await asyncio.sleep(UPLOAD_POLL_S)
            for log_object in unsearched:
                searched.add(log_object)
                object_end_offset = end_offset if is_in_log[log_object] else None
                with suppress(MissingObject):  # if another erasure has replaced it, the next round finds the new one
                    if not await self._has_selected(log_object, selection, object_end_offset):
                        continue
                    rewritten, offsets = await self._replace(log_object, selection, object_end_offset)
                    searched.add(rewritten)
                    if is_in_log[log_object]:
                        erased_count += sum(offset in only_in_bucket for offset in offsets)
        raise _build_error(self._partition, "new objects keep arriving. fix: repeat the erasure when copying is done")

    async def _load_offsets_only_in_bucket(self) -> range:
        state = await self._engine.log.partitions.load_state(self._partition)
        return range(state.log_start_offset, state.local_start_offset)

    async def _list_objects(self) -> dict[LogObject, bool]:
        """Return the objects that the bucket lists or the log uses, each with whether the log uses it."""
        in_log: list[LogObject] = []
        offset = 0
        while page := await read_objects(self._storage, self._partition, offset, NAMES_AT_ONCE):
            in_log += page
            offset = page[-1].last_offset + 1
        listed = parse_names(list(await self._bucket.list_sizes(self._path)))
        return dict.fromkeys(listed, False) | dict.fromkeys(in_log, True)

    # --- one object ----------------------------------------------------------------------------------------------

    async def _has_selected(self, log_object: LogObject, selection: Selection, end_offset: int | None) -> bool:
        offsets = [offset async for offset in self._search(log_object, selection, end_offset)]
        return bool(offsets)

    async def _search(self, log_object: LogObject, selection: Selection, end_offset: int | None) -> AsyncIterator[int]:
        """Yield the offsets of the selected records in an object. Raises MissingObject if it is gone."""
        head = await self._load_head(log_object)
        async for stored in self._iterate_batches(log_object, head):
            if erased := self._erase_from_batch(log_object, stored, selection, end_offset):
                for offset in erased.offsets:
                    yield offset

    async def _replace(
        self, log_object: LogObject, selection: Selection, end_offset: int | None
    ) -> tuple[LogObject, list[int]]:
        """Replace an object by one without the selected records. Return the new one, and the offsets of these."""
        partition = self._partition
        keys = partition.keys
        rewritten = log_object._replace(token=create_token())
        erased_offsets: list[int] = []
        async with self._hold_lease() as lease:
            head = await self._load_head(log_object)
            writer = ObjectWriter(head.topic_id, head.partition, head.leader_epoch)
            async for stored in self._iterate_batches(log_object, head):
                erased = self._erase_from_batch(log_object, stored, selection, end_offset)
                if erased is None:
                    writer.add(stored.batch, stored.base_offset, stored.next_offset)
                    continue
                erased_offsets += erased.offsets
                base_offset = stored.base_offset
                for last_offset, batch in split_off_filler(erased.batch, stored.next_offset - 1):
                    writer.add(batch, base_offset, last_offset + 1)
                    base_offset = last_offset + 1
            data, _ = writer.finish(head.aborted)
            try:
                await upload_object(self._bucket, f"{self._path}{rewritten}", data)
            except MissingObject as error:  # the new object: the caller must not think that the old one is gone
                raise _build_error(partition, error.message) from None
            # Wait for the replicas: after a failover, the log must not use the deleted object.
            has_lease = await self._engine.durability.write(
                self._storage,
                "tier_replace",
                (keys.state, keys.janitor, *keys.tier),
                (*lease.arguments, str(log_object), str(rewritten)),
                folder=LUA,
                required=True,
            )
            if not has_lease:
                raise _build_error(partition, "a failover or a long pause has interrupted it. fix: repeat the erasure")
            await self._bucket.delete([f"{self._path}{log_object}"])
        return rewritten, erased_offsets

    def _erase_from_batch(
        self, log_object: LogObject, stored: StoredBatch, selection: Selection, end_offset: int | None
    ) -> ErasedBatch | None:
        """Call `erase_from_batch`. Its error says where the batch is."""
        try:
            return erase_from_batch(stored.batch, stored.base_offset, selection, end_offset)
        except KafkaError as error:
            name = self._partition.name
            raise _build_error(
                self._partition,
                f"the batch at offset {stored.base_offset} cannot be decoded, so it may have this key. {error.message}"
                " fix: delete its object with all records before it, and repeat the erasure after an hour: redbroker"
                f" topic trim {name.topic} -p {name.partition} --before {log_object.last_offset + 1}",
            ) from error

    async def _load_head(self, log_object: LogObject) -> Head:
        try:
            head, _ = await load_head(self._bucket.get, f"{self._path}{log_object}", HEAD_BYTES)
        except DamagedObject as error:
            raise self._explain_damage(log_object, error) from None
        return head

    async def _iterate_batches(self, log_object: LogObject, head: Head) -> AsyncIterator[StoredBatch]:
        """Yield the batches of an object, which is read part by part. Other tasks run after each block."""
        for blocks in split_into_chunks(head.blocks, PART_BLOCKS):
            start = blocks[0].position
            data = await self._bucket.get(f"{self._path}{log_object}", start, blocks[-1].end)
            try:
                check_blocks(blocks, data)
            except DamagedObject as error:
                raise self._explain_damage(log_object, error) from None
            for block in blocks:
                batches = data[block.position - start : block.end - start]
                for stored in split_batches(Slice(batches, next_offset=-1, records=0)):
                    yield stored
                await asyncio.sleep(0)

    def _explain_damage(self, log_object: LogObject, error: DamagedObject) -> KafkaError:
        return _build_error(
            self._partition,
            f"{self._path}{log_object} is damaged: {error.reason}. fix: restore this object from a backup, or delete"
            " it, and repeat the erasure",
        )

    # --- the lease -----------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _hold_lease(self) -> AsyncIterator[Lease]:
        """Wait for the lease of the partition, and renew it until the block ends: an upload can take longer."""
        lease_id = secrets.token_hex(16)
        lease = await self._take_lease(lease_id)
        renewal = start_own_task(self._renew_lease(lease))
        try:
            yield lease
        finally:
            await cancel_and_wait(renewal)
            await self._storage.run(script("release_lease"), self._partition.keys.compaction, (lease_id,))

    async def _take_lease(self, lease_id: str) -> Lease:
        """Take the lease as soon as it is free. Raises KafkaError after `LEASE_WAIT_S`."""
        keys = self._partition.keys
        args = (self._partition.topic.hex, lease_id, self._engine.settings.janitor_lease_ms)
        end_s = time.monotonic() + LEASE_WAIT_S
        while time.monotonic() < end_s:
            taken, *reply = await self._storage.run(
                script("tier_erase_begin", LUA),
                (keys.state, keys.janitor, keys.waste),
                (*args, round(UPLOAD_S_MAX * 1000)),
            )
            if taken:
                replication_id, names = reply
                return Lease((*args, replication_id), parse_names([name.decode() for name in names]))
            await asyncio.sleep(LEASE_POLL_S)
        raise _build_error(self._partition, "other processes keep writing its objects. fix: repeat the erasure later")

    async def _renew_lease(self, lease: Lease) -> None:
        """Renew a lease until it is lost, or Redis fails. tier_replace.lua notices both."""
        keys = (self._partition.keys.state, self._partition.keys.janitor)
        interval_s = self._engine.settings.janitor_lease_ms / 1000 / 3
        has_lease = True
        with suppress(KafkaError):
            while has_lease:
                await asyncio.sleep(interval_s)
                has_lease = await self._storage.run(script("tier_renew", LUA), keys, lease.arguments)


def _build_error(partition: Partition, reason: str) -> KafkaError:
    return KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{partition.name} cannot be erased in the bucket: {reason}")
