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

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.scripts import script
from redbroker.engine.storage import StorageError
from redbroker.features.tier import LUA
from redbroker.features.tier.bucket import MissingObject
from redbroker.features.tier.objects import OWNERS, format_meta_path

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket

log = logging.getLogger(__name__)

CHECK_S = 60.0
VALID_S = 3 * CHECK_S
"""How long the last result is used if the bucket cannot be read. Without the bucket, there is nothing to write."""
TOKEN_BYTES_MAX = 64

# Results of `Owner.compare`. Besides these, 0 means another owner, and -1 that Redis has lost its data.
OWNED = 1
"""This cluster owns its records in the bucket."""
EMPTY = -2
"""The bucket has lost all data, or it is a folder that is not mounted."""
WAITING = 2
"""Redis has a new master. It may be a copy, so the tokens are compared for some minutes."""
ONLY_READ = -3
"""This cluster was restored for a test, and another cluster owns the bucket."""


class Owner:
    """Checks whether this cluster owns its records in the bucket."""

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        bucket: Bucket,
        cluster_id: str,
        should_replace_token: Callable[[], bool] = lambda: False,
        wait_s: float = CHECK_S,
        report_failure: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """Prepare the ownership checks, which compare a random token in the bucket with the newest tokens in Redis.

        `should_replace_token` returns whether this process is the one that replaces the token now. A new token is in
        Redis for `wait_s` before it is written to the bucket. `report_failure` is called with the reason after each
        check that has found another owner.
        """
        self._storage = storage
        self._keys = keys
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._should_replace_token = should_replace_token
        self._wait_ms = round(wait_s * 1000)
        self._path = OWNERS + cluster_id
        self._report_failure = report_failure
        self._checked_s = float("-inf")
        self._check_lock = asyncio.Lock()
        self.owned = True
        """Whether this cluster owned its records in the bucket at the last check."""
        self.is_paused = False
        """Whether `owned` is False for an expected reason: Redis has a new master, or this is a test cluster."""

    async def may_write(self) -> bool:
        """Return whether this process may copy records to the bucket, and delete objects. Call it before each.

        It reads the bucket once a minute. Raises StorageError if this worker must restart, because Redis has another
        cluster id since a recovery.
        """
        async with self._check_lock:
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
        """Check whether this cluster owns its part of the bucket. Update `owned` and `is_paused`, and log a change.

        It does if the random token in the bucket is one that Redis has. The check also replaces the token if it is
        time.
        """
        ownership = await self.compare()
        is_planned_pause = ownership in (WAITING, ONLY_READ)
        if is_planned_pause:
            if self.owned:
                log.info("%s %s", *self.explain(ownership))
        elif ownership != OWNED:
            reason, fix = self.explain(ownership)
            self._report_failure(f"{reason} {fix}")
            if self.owned:
                log.error("%s Nothing is copied to the bucket or deleted there. Reads continue. %s", reason, fix)
        elif not self.owned:
            log.info("This cluster owns its records in %s again.", self._bucket.url)
        self.owned = ownership == OWNED
        self.is_paused = is_planned_pause
        self._checked_s = time.monotonic()

    async def compare(self) -> int:
        """Compare the owner token in the bucket with the newest tokens in Redis, and replace it if it is time.

        The token is a random value that the owning cluster keeps replacing, so a copy of its Redis data soon lacks it.

        Return `OWNED`, or another result that `explain` describes. Nothing is logged, and `owned` does not change.
        Raises StorageError if Redis has another cluster id than this process.
        """
        new_token = create_owner_token() if self._should_replace_token() else ""
        ownership, token_to_write, cluster_id = await self._storage.run(
            script("tier_own", LUA),
            (self._keys.tier, self._keys.cluster),
            (await self._read_token(), new_token, self._wait_ms),
        )
        if token_to_write:
            await self._bucket.put(self._path, bytes(token_to_write))
        if cluster_id and cluster_id.decode() != self._cluster_id:
            raise StorageError(
                ErrorCode.INCONSISTENT_CLUSTER_ID,
                f"The cluster id in Redis is {cluster_id.decode()}, and was {self._cluster_id} when this worker"
                " started; fix: restart the worker.",
            )
        return int(ownership)

    async def claim(self) -> None:
        """Make this cluster the owner of the records in the bucket, by storing a new owner token there and in Redis.

        Other clusters with the same id do not know that token, and stop writing within a minute.
        """
        token = create_owner_token()
        # `tokens` is "<time of the last change> <token> …". `run` identifies the Redis master of the last check.
        # Removing it ends the wait that follows a change of the master.
        await self._storage.call(self._keys.tier, "HSET", self._keys.tier, "tokens", f"0 {token}")
        await self._storage.call(self._keys.tier, "HDEL", self._keys.tier, "run")
        await self._bucket.put(self._path, token.encode())
        await self._storage.call(self._keys.tier, "HSET", self._keys.tier, "claimed", int(time.time() * 1000))
        self.owned = True
        self._checked_s = time.monotonic()

    async def make_read_only(self) -> None:
        """Let this cluster only read the bucket, by giving Redis an owner token that the bucket never has.

        The stored value is `<time of the last change> <token>`.
        """
        await self._storage.call(self._keys.tier, "HSET", self._keys.tier, "tokens", "0 only-read")
        self.owned = False

    async def read_token_time_ms(self) -> int:
        """Return when the owner token in the bucket was created, or 0 if there is none.

        A running cluster keeps replacing its token, so a recent time shows that the owner still runs.
        """
        token = await self._read_token()
        created_ms = token.partition(b"-")[0]
        return int(created_ms) if created_ms.isdigit() else 0

    async def is_own_token(self) -> bool:
        """Return whether Redis knows the owner token in the bucket, which means that this cluster wrote it."""
        stored = await self._storage.call(self._keys.tier, "HGET", self._keys.tier, "tokens") or b""
        tokens = stored.split()[1:]  # the first word is the time of the last change
        return await self._read_token() in tokens

    async def _read_token(self) -> bytes:
        """Return the token in the bucket, or empty bytes if there is none."""
        try:
            return bytes(await self._bucket.get(self._path, 0, TOKEN_BYTES_MAX))
        except MissingObject:
            return b""

    def explain(self, ownership: int) -> tuple[str, str]:
        """Return what has happened and the fix, for a result of `compare` other than `OWNED`."""
        if ownership == EMPTY:
            return (
                f"{self._bucket.url} is empty, but had records of this cluster.",
                "fix: mount the folder on this machine. If the records were deleted, run `redbroker tier claim`.",
            )
        if ownership == WAITING:
            return (
                "Redis was restarted, or has another master.",
                f"Copies to {self._bucket.url} continue in some minutes, if no other cluster uses it.",
            )
        if ownership == ONLY_READ:
            return (
                f"This is a test cluster, restored with --only-read. Another one owns {self._bucket.url}.",
                "fix: none. Delete this cluster after the test.",
            )
        if ownership < 0:  # -1: Redis has no tokens at all
            return (
                f"Redis has lost its data, but {self._bucket.url} has records of this cluster.",
                "fix: redbroker tier recover",
            )
        return (
            f"Another cluster with the id {self._cluster_id} uses {self._bucket.url}, or Redis was restored from an"
            " older backup.",
            "fix: if this is the only such cluster, run `redbroker tier recover`. It also restores later records.",
        )


def create_owner_token() -> str:
    """Return a new token: the time in milliseconds, and a random part."""
    return f"{time.time() * 1000:.0f}-{secrets.token_hex(8)}"


async def list_clusters(bucket: Bucket) -> list[str]:
    """Return the sorted ids of the clusters that have an owner token or a snapshot in the bucket."""
    token_paths = await bucket.list_sizes(OWNERS)
    cluster_ids = {path.removeprefix(OWNERS) for path in token_paths}
    other_folders = set(await bucket.list_folders()) - cluster_ids
    for folder in other_folders:  # a new cluster can have a snapshot before it has a token
        if await bucket.list_sizes(format_meta_path(folder)):
            cluster_ids.add(folder)
    return sorted(cluster_ids)
