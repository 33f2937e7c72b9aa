"""The bucket of tiered topics, as one worker uses it.

The first worker with the setting `tier_url` stores the URL in Redis. Later ones use the same bucket, also if their own
setting is empty. A worker with another URL does not start: records would be in two places.
"""

import asyncio
import logging
import time
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.scripts import script
from redbroker.engine.storage import StorageError
from redbroker.features.tier import LUA
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.failures import share_failures
from redbroker.features.tier.owner import CHECK_S, Owner, list_clusters
from redbroker.features.tier.relay import Relay
from redbroker.features.tier.stats import TierStats
from redbroker.wire.records import crc32c

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.tier.checking import Checking
    from redbroker.features.tier.cleaning import Cleaning
    from redbroker.features.tier.copying import Copying
    from redbroker.features.tier.reading import TierReader
    from redbroker.features.tier.snapshots import Snapshots

log = logging.getLogger(__name__)


class WorkerTier:
    """Copies records to the bucket, and reads them, for this worker and for apps. Await `open`, and then run `run`."""

    def __init__(self, engine: Engine) -> None:
        self._storage = engine.storage
        self._keys = MetaKeys(engine.settings.key_prefix)
        self._settings = engine.settings
        self._cluster_id = engine.cluster_id
        self._partitions = engine.log.partitions
        self._topics = engine.topics
        self._workers = engine.workers
        self._pressure = engine.pressure
        self._durability = engine.durability
        self._notifications = engine.notifications
        self._own_partitions = engine.janitor.list_led_partitions
        self._trim = engine.janitor.retention.run
        engine.lifetime.at_end(self.close)
        self.stats = TierStats()
        self.bucket: Bucket | None = None
        """None until `open` has found one; then the other parts exist, too."""
        self.reader: TierReader | None = None
        self.copying: Copying | None = None
        self.owner: Owner | None = None
        self.cleaning: Cleaning | None = None
        self._checking: Checking | None = None
        self._relay: Relay | None = None
        self._snapshots: Snapshots | None = None

    async def find_bucket(self) -> Bucket | None:
        """Return the bucket of this cluster, or else the one of `tier_url`, or None.

        Raises StorageError if topics use another one than `tier_url`.
        """
        url = await self._load_stored_url() or self._settings.tier_url
        return Bucket(url) if url else None

    async def _load_stored_url(self) -> str:
        """Return the URL that Redis has for all workers, or an empty string if there is none or it may be replaced.

        If the setting `tier_url` differs from the stored URL, it may replace that URL only while no topic is tiered and
        no worker uses the bucket. Otherwise this raises StorageError.
        """
        reply = await self._storage.call(self._keys.tier, "HGET", self._keys.tier, "url")
        stored_url = (reply or b"").decode()
        configured_url = self._settings.tier_url
        if not stored_url or not configured_url or stored_url.rstrip("/") == configured_url.rstrip("/"):
            return stored_url
        if self._workers.any_tiered() or any(topic.tiered for topic in self._topics.all().values()):
            raise StorageError(
                ErrorCode.INVALID_CONFIG,
                f"tier_url is {configured_url}, but this cluster uses {stored_url}; fix: use that one.",
            )
        return ""

    async def open(self) -> None:
        """Find and check the bucket, if there is one, and begin to serve its records.

        Raises StorageError if it cannot be used, or is not the one of this cluster.

        If the cluster uses the bucket already, an error of the bucket is only logged: this worker is needed for the
        records in Redis, too.
        """
        stored_url = await self._load_stored_url()
        bucket = await self.find_bucket()
        if bucket is None:
            return
        try:
            await bucket.check()
            if not self._topics.all():
                await self._warn_of_loss(bucket)
        except KafkaError as error:
            if not stored_url:
                raise
            log.error("Records in the bucket cannot be read or copied until this is fixed: %s", error.message)
        if not stored_url:  # store the URL only after the check, so that a wrong one can still be corrected
            replaced_url = await self._storage.call(self._keys.tier, "HGET", self._keys.tier, "url") or b""
            await self._storage.run(script("tier_open", LUA), (self._keys.tier,), (bucket.url, replaced_url))
        await self._start_parts(bucket)

    async def _start_parts(self, bucket: Bucket) -> None:
        """Create the parts that use the bucket, start the relay, and let the log read from the bucket."""
        # Commands use a `WorkerTier` only to find the bucket, and need none of these.
        from redbroker.features.tier.checking import Checking
        from redbroker.features.tier.cleaning import Cleaning
        from redbroker.features.tier.copying import Copying
        from redbroker.features.tier.reading import TierReader
        from redbroker.features.tier.restoring import Restoring
        from redbroker.features.tier.snapshots import Snapshots

        storage = self._storage
        partitions = self._partitions
        settings = self._settings
        report_failure = partial(self.stats.note_failure, "copy")
        self.owner = Owner(
            storage, self._keys, bucket, self._cluster_id, self._workers.is_controller, report_failure=report_failure
        )
        self._snapshots = Snapshots(storage, settings.key_prefix, bucket, self._cluster_id, self.owner)
        restoring = Restoring(storage, settings.key_prefix, bucket, self._cluster_id, self._snapshots)
        self.reader = TierReader(storage, bucket, self._cluster_id, settings, stats=self.stats, restoring=restoring)
        self.copying = Copying(
            storage=storage,
            partitions=partitions,
            bucket=bucket,
            cluster_id=self._cluster_id,
            settings=settings,
            pressure=self._pressure,
            stats=self.stats,
            may_write=self.owner.may_write,
            trim=self._trim,
        )
        self.cleaning = Cleaning(
            storage=storage,
            keys=self._keys,
            durability=self._durability,
            bucket=bucket,
            cluster_id=self._cluster_id,
            stats=self.stats,
            may_write=self.owner.may_write,
        )
        self._checking = Checking(storage, settings, self._topics, bucket, self._cluster_id, delete=True)
        self._relay = Relay(storage, self._keys, partitions, self._topics, self._workers, reader=self.reader)
        await self._relay.start(self._notifications)
        self.bucket = bucket
        partitions.tier = self.reader
        # Show other processes that this worker can read the bucket, and which one, by a checksum of its URL.
        self._workers.tiered = crc32c(bucket.url.encode())

    async def _warn_of_loss(self, bucket: Bucket) -> None:
        """Warn if Redis may have been emptied before this worker started. The bucket can also have other clusters."""
        cluster_ids = await list_clusters(bucket)
        other_ids = [cluster_id for cluster_id in cluster_ids if cluster_id != self._cluster_id]
        if other_ids:
            log.warning(
                "Redis has no topics, but %s has records of the cluster %s. If Redis has lost its data, stop all"
                " workers and run `redbroker tier recover` before clients write.",
                bucket.url,
                " and ".join(other_ids[:3]),
            )

    async def run(self) -> None:
        """Copy the partitions that this worker leads, and delete old objects. Returns only if there is no bucket."""
        if self._checking is not None and self.copying is not None and self.cleaning is not None:
            await asyncio.gather(
                self.copying.run(self._own_partitions),
                self.cleaning.run(self._own_partitions, self._workers.is_controller),
                self._checking.watch(self._own_partitions, self.stats),
                self._write_snapshots(),
                share_failures(self._storage, self._keys, self._workers, self.stats),
            )

    async def may_write(self) -> bool:
        """Return whether this process may copy records to the bucket, and delete objects: its cluster must own them."""
        return self.owner is not None and await self.owner.may_write()

    async def _write_snapshots(self) -> None:
        """Write a snapshot every minute, in one worker. Each worker checks the owner, also if it copies nothing.

        Returns only if there is no bucket. Raises StorageError if this worker must restart.
        """
        while self._snapshots is not None:
            try:
                if await self.may_write() and self._workers.is_controller():
                    await self._snapshots.write(int(time.time() * 1000))
            except KafkaError as error:
                if error.code is ErrorCode.INCONSISTENT_CLUSTER_ID:
                    raise
                self.stats.note_failure("snapshot", error)
                log.warning("The snapshot of topics and offsets was not written, and will be in a minute: %s", error)
            except Exception:
                log.exception("The snapshot of topics and offsets was not written")
            await asyncio.sleep(CHECK_S)

    async def close(self) -> None:
        """Stop all reads."""
        if self._relay is not None and self.reader is not None:
            await self._relay.close()
            await self.reader.close()
