"""The owner of a cluster's records in the bucket. Only the owner copies records there, and deletes them.

A copy of the Redis data has the same cluster id: a test system that was restored from a backup, or the old cluster
after a recovery. Its retention would delete the records of the real cluster. So the bucket has a random token, and
Redis the newest tokens. One worker replaces the token every minute:

    Redis             bucket
    t1                t1
    t2 t1             t1       first Redis stores the new token
    t2 t1             t2       a minute later, it is written to the bucket
    t3 t2 t1          t2

A copy of Redis does not know the tokens that were created later. It can still read. After a failover or a restart, the
cluster waits for some minutes: if another master still replaces the token, this one is a copy.

    owners/<cluster id>     the token
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.scripts import script
from redbroker.engine.storage import StorageError
from redbroker.engine.tier.bucket import MissingObject
from redbroker.engine.tier.objects import OWNERS, meta_path

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket

log = logging.getLogger(__name__)

CHECK_S = 60.0
VALID_S = 3 * CHECK_S
"""How long the last answer is used if the bucket cannot be read. Without the bucket, there is nothing to write."""
TOKEN_BYTES_MAX = 64
EMPTY = -2
"""A result of `Owner.compare`: the bucket has lost all data, or it is a folder that is not mounted."""
WAITING = 2
"""The same: Redis has a new master, and is compared for some minutes."""
ONLY_READ = -3
"""The same: it was restored for a test, and another cluster owns the bucket."""


class Owner:
    """Whether this cluster owns its records in the bucket."""

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        bucket: Bucket,
        cluster_id: str,
        replaces: Callable[[], bool] = lambda: False,
        wait_s: float = CHECK_S,
        failed: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`replaces`: whether this process replaces the token now. `wait_s`: the time from Redis to the bucket.

        `failed` is called with the reason after each check that has found another owner.
        """
        self._storage = storage
        self._keys = keys
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._replaces = replaces
        self._wait_ms = round(wait_s * 1000)
        self._path = OWNERS + cluster_id
        self._failed = failed
        self._checked_s = float("-inf")
        self._checking = asyncio.Lock()
        self.owned = True
        """The last answer."""
        self.pauses = False
        """It does not own them now, as planned: Redis has a new master, or this is a test cluster."""

    async def may_write(self) -> bool:
        """Whether this process may copy records to the bucket, and delete objects. Call it before each of both.

        It reads the bucket once a minute. Raises StorageError if this worker must restart, because Redis has another
        cluster id since a recovery.
        """
        async with self._checking:
            age_s = time.monotonic() - self._checked_s
            if age_s < CHECK_S:
                return self.owned
            try:
                await self.check()
            except KafkaError as error:
                if age_s > VALID_S or error.code is ErrorCode.INCONSISTENT_CLUSTER_ID:
                    raise
            return self.owned

    async def check(self) -> None:
        """Compare the tokens now, and replace them if it is time. Logs a change."""
        owned = await self.compare()
        if owned in (WAITING, ONLY_READ):
            if self.owned:
                log.info("%s %s", *self.reason(owned))
        elif owned != 1:
            reason, fix = self.reason(owned)
            self._failed(f"{reason} {fix}")
            if self.owned:
                log.error("%s Nothing is copied to the bucket or deleted there. Reads continue. %s", reason, fix)
        elif not self.owned:
            log.info("This cluster owns its records in %s again.", self._bucket.url)
        self.owned = owned == 1
        self.pauses = owned in (WAITING, ONLY_READ)
        self._checked_s = time.monotonic()

    async def compare(self) -> int:
        """The same without the log. Returns `owned` of tier_own.lua."""
        new_token = new_owner_token() if self._replaces() else ""
        owned, write, cluster_id = await self._storage.run(
            script("tier_own"),
            (self._keys.tier, self._keys.cluster),
            (await self._token(), new_token, self._wait_ms),
        )
        if write:
            await self._bucket.put(self._path, bytes(write))
        if cluster_id and cluster_id.decode() != self._cluster_id:
            raise StorageError(
                ErrorCode.INCONSISTENT_CLUSTER_ID,
                f"The cluster id in Redis is {cluster_id.decode()}, and was {self._cluster_id} when this worker"
                " started; fix: restart the worker.",
            )
        return int(owned)

    async def claim(self) -> None:
        """Make this cluster the owner. Others with the same id stop writing within a minute."""
        token = new_owner_token()
        await self._storage.call(self._keys.tier, "HSET", self._keys.tier, "tokens", f"0 {token}")
        await self._storage.call(self._keys.tier, "HDEL", self._keys.tier, "run")
        await self._bucket.put(self._path, token.encode())
        self.owned = True
        self._checked_s = time.monotonic()

    async def only_read(self) -> None:
        """Let this cluster only read the bucket: it gets a token that the bucket never has."""
        await self._storage.call(self._keys.tier, "HSET", self._keys.tier, "tokens", "0 only-read")
        self.owned = False

    async def written_ms(self) -> int:
        """When the newest token in the bucket was created; 0 without one. A living cluster replaces it."""
        created = (await self._token()).partition(b"-")[0]
        return int(created) if created.isdigit() else 0

    async def is_own_token(self) -> bool:
        """Whether Redis knows the token in the bucket."""
        known = await self._storage.call(self._keys.tier, "HGET", self._keys.tier, "tokens") or b""
        return await self._token() in known.split()[1:]

    async def _token(self) -> bytes:
        """The token in the bucket; empty if there is none."""
        try:
            return bytes(await self._bucket.get(self._path, 0, TOKEN_BYTES_MAX))
        except MissingObject:
            return b""

    def reason(self, owned: int) -> tuple[str, str]:
        """What has happened if `compare` does not return 1, and the fix."""
        if owned == EMPTY:
            return (
                f"{self._bucket.url} is empty, but had records of this cluster.",
                "fix: mount the folder on this machine. If the records were deleted, run `redbroker tier claim`.",
            )
        if owned == WAITING:
            return (
                "Redis was restarted, or has another master.",
                f"Copies to {self._bucket.url} continue in some minutes, if no other cluster uses it.",
            )
        if owned == ONLY_READ:
            return (
                f"This is a test cluster, restored with --only-read. Another one owns {self._bucket.url}.",
                "fix: none. Delete this cluster after the test.",
            )
        if owned < 0:
            return (
                f"Redis has lost its data, but {self._bucket.url} has records of this cluster.",
                "fix: redbroker tier recover",
            )
        return (
            f"Another cluster with the id {self._cluster_id} uses {self._bucket.url}, or Redis was restored from an"
            " older backup.",
            "fix: if this is the only such cluster, run `redbroker tier recover`. It also restores later records.",
        )


def new_owner_token() -> str:
    """The time in ms, and a random part."""
    return f"{time.time() * 1000:.0f}-{secrets.token_hex(8)}"


async def clusters(bucket: Bucket) -> list[str]:
    """The ids of the clusters that have written to a bucket."""
    found = {path.removeprefix(OWNERS) async for page in bucket.list(OWNERS) for path, _ in page}
    for each in set(await bucket.folders()) - found:  # the first token follows after the first snapshot
        if [page async for page in bucket.list(meta_path(each)) if page]:
            found.add(each)
    return sorted(found)
