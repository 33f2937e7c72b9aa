"""Calls functions instead of the scripts that read INFO, and checks at the start that this is safe."""

import asyncio
import logging
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.findings import Finding
from redbroker.engine.redis.command import Command
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.service.library import Library
from redbroker.engine.scripts import Script
from redbroker.engine.storage import Argument, Storage, StorageError

INFO_PROBE = """
local info = redis.pcall('INFO', 'replication')
if type(info) ~= 'string' then return info.err end
return string.find(info, 'master_replid:', 1, true) and '' or 'its reply has no master_replid'"""
"""Returns why scripts cannot read the replication ID (lib/leader_epoch.lua), or an empty string."""
EPOCHS_KEPT_MAX = 200_000
WAIT_MS = 100

log = logging.getLogger(__name__)


@cache
def _get_function(library_name: bytes, name: str, suffix: bytes = b"") -> Script:
    """Return the Redis function of a library that replaces the script `name`.

    `suffix` selects a variant of the function: with `_full`, it also runs when the memory of Redis is full.
    """
    return Script(name, source=b"", sha=library_name + name.encode() + suffix)


class Service:
    """Adapts the storage to a managed service that forbids INFO in scripts, by calling Redis functions instead.

    `problem` is the reason why scripts cannot use INFO, as `INFO_PROBE` has returned it.
    """

    def __init__(self, problem: str, library: Library) -> None:
        self._library = library
        self.token = _get_function(library.name, "token")
        self.replicas: dict[str, int] = {}  # by master, as the last WAIT has counted them. INFO always lists one
        self._problem = problem.rstrip(".")
        self._load_error = ""
        self._highest_epochs: dict[bytes, int] = {}  # the highest leader epoch, by the key `state`
        self._loading_pipelines: set[Pipeline] = set()

    def translate(
        self, command: Command, script: Script, keys: Sequence[bytes], args: Sequence[Argument]
    ) -> tuple[Script, Sequence[Argument]]:
        """Return the function and the arguments that replace a script that reads INFO. Other scripts stay as they are.

        The function gets one more argument: the highest leader epoch that this process has seen for the partition.
        When `command` ends, the epoch in its reply is noted for later calls.
        """
        header = self._library.contracts.get(script.name)
        if header is None:
            return script, args
        function = _get_function(self._library.name, script.name)
        if script.name == "append":
            # Even a Redis with full memory must accept transaction markers, and calls without batches, which append
            # delayed records. These use the variant `append_full`.
            transaction_step = args[header["ARGV"].index("transaction")]
            is_marker = isinstance(transaction_step, bytes) and transaction_step.startswith((b"commit", b"abort"))
            has_no_batches = len(args) == len(header["ARGV"])
            if has_no_batches or is_marker:
                function = _get_function(self._library.name, script.name, b"_full")
        state_key = keys[header["KEYS"].index("state")] if "state" in header["KEYS"] else b""
        if "leader_epoch" in header["RETURNS"]:
            epoch_position = header["RETURNS"].index("leader_epoch")
            command.add_done_callback(partial(self._note_epoch, state_key, epoch_position))
        return function, (*args, self._highest_epochs.get(state_key, 0))

    def _note_epoch(self, state_key: bytes, position: int, call: asyncio.Future[Any]) -> None:
        """Raise the highest known leader epoch of a partition to the one at `position` in the reply of a call.

        If too many partitions are known, the one that was used longest ago is forgotten.
        """
        if call.cancelled() or call.exception() is not None:
            return
        reply = call.result()
        if isinstance(reply, tuple):  # the result of `run_acked`
            reply = reply[0]
        previous_epoch = self._highest_epochs.pop(state_key, 0)  # so the key moves to the end
        if len(self._highest_epochs) >= EPOCHS_KEPT_MAX:
            oldest_key = next(iter(self._highest_epochs))
            del self._highest_epochs[oldest_key]
        reported_epochs = reply[position : position + 1]  # a short reply has none
        self._highest_epochs[state_key] = max([previous_epoch, *reported_epochs])

    def load_library(self, pipeline: Pipeline) -> None:
        """Start to load the library of functions on a node, unless that is under way. A failure is logged once.

        It never uses REPLACE. That would reset the library's token: a variable that stands in for the replication id,
        so that a new value looks like a failover (see library.py).
        """

        def note_result(call: asyncio.Future[Any]) -> None:
            self._loading_pipelines.discard(pipeline)
            reply = call.result()
            if not isinstance(reply, Exception) or "already exists" in str(reply):
                self._load_error = ""
                return
            error = str(reply).partition(", with args")[0]
            if error != self._load_error:
                self._load_error = error
                log.warning("FUNCTION LOAD has failed at Redis %s: %s", pipeline.address, error)

        if pipeline in self._loading_pipelines:
            return
        if call := pipeline.send_control("FUNCTION", "LOAD", self._library.source):
            self._loading_pipelines.add(pipeline)
            call.add_done_callback(note_result)

    async def check(self, storage: Storage, key: bytes, replicas: int | None) -> list[Finding]:
        """Check at the start that RedBroker can run safely on this service. Raises `StorageError` if it cannot.

        Without INFO, failovers are detected by a token: a variable in a Redis function that must keep its value between
        calls. So the token is read three times, on the shard of `key`. `replicas` is the setting of this name, which
        must be set. Without WAIT, it must be 0, and a finding is returned.
        """

        def build_error(reason: str, code: ErrorCode = ErrorCode.UNSUPPORTED_VERSION) -> StorageError:
            server = f"Redis at {storage.master_of(key)}"
            return StorageError(code, f"{server} does not let scripts run INFO ({self._problem}), and {reason}.")

        try:
            tokens = await asyncio.gather(*(storage.run(self.token, (key,), ()) for _ in range(3)))
        except KafkaError as error:
            if error.retriable and not self._load_error:
                raise
            raise build_error(
                f"runs no functions ({(self._load_error or error.message).rstrip('.')}). RedBroker needs one of the two"
                " to detect records that a failover has lost. ElastiCache Serverless has neither; fix: allow +fcall"
                " +function|load, or use a service that docs/guides/redis.md names"
            ) from None
        if len(set(tokens)) == len(tokens):  # all three differ; a single change could be a real failover
            raise build_error("its functions keep no variables, so lost records go unnoticed; fix: use another service")
        if storage.database:
            fix = f"remove /{storage.database} from storage_url, and set key_prefix"
            raise build_error(f"such services have only database 0; fix: {fix}", ErrorCode.INVALID_CONFIG)
        if replicas is None:
            fix = "set replicas (REDBROKER_REPLICAS) to 1 if the database has high availability, otherwise to 0"
            raise build_error(f"such services do not show their replicas; fix: {fix}", ErrorCode.INVALID_CONFIG)
        missing_wait_findings = await self._count_replicas(storage)
        if missing_wait_findings and replicas:
            fix = "choose a plan that has it. With the setting replicas=0, acks=all means one copy"
            raise build_error(f"does not run WAIT, which replicas={replicas} needs; fix: {fix}")
        return missing_wait_findings

    async def _count_replicas(self, storage: Storage) -> list[Finding]:
        """Count the replicas of each master with WAIT. Returns a finding if the service rejects WAIT."""
        calls = storage.each_master("WAIT", 1, WAIT_MS)
        replies = await asyncio.gather(*calls.values(), return_exceptions=True)
        for address, count in zip(calls, replies, strict=True):
            if isinstance(count, int):
                self.replicas[address] = count
            elif isinstance(count, KafkaError) and not count.retriable:
                consequence = "acks=all means one copy, so a failover can lose acknowledged records"
                return [Finding("risk", address, "this service has no WAIT", consequence, "choose a plan that has it")]
        return []
