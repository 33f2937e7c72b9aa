"""Calls functions instead of the scripts that read INFO, and checks at the start that this is safe."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.redis.checks import Finding
from redbroker.engine.redis.command import Command
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.service.library import library
from redbroker.engine.scripts import LUA, Script, contract
from redbroker.engine.storage import Argument, Storage, StorageError

PROBE = """
local info = redis.pcall('INFO', 'replication')
if type(info) ~= 'string' then return info.err end
return string.find(info, 'master_replid:', 1, true) and '' or 'its reply has no master_replid'"""
"""Returns why scripts cannot read the replication ID (lib/leader_epoch.lua), or an empty text."""
SEEN_MAX = 200_000
WAIT_MS = 100

log = logging.getLogger(__name__)


@cache
def _function(name: str, suffix: bytes = b"") -> tuple[Script, dict[str, list[str]]]:
    return Script(name, b"", library().name + name.encode() + suffix), contract(LUA / f"{name}.lua")


class Service:
    """What a storage does differently on such a service. `problem`: the reply to `PROBE`."""

    def __init__(self, problem: str) -> None:
        self.token = Script("token", b"", library().name + b"token")
        self.replicas: dict[str, int] = {}  # by master, as the last WAIT has counted them. INFO always lists one
        self._problem = problem.rstrip(".")
        self._load_error = ""
        self._seen: dict[bytes, int] = {}  # the highest leader epoch, by the key `state`
        self._loading: set[Pipeline] = set()

    def translate(
        self, command: Command, script: Script, keys: Sequence[bytes], args: Sequence[Argument]
    ) -> tuple[Script, Sequence[Argument]]:
        """The function and the arguments for a script, if it reads INFO."""
        if script.name not in library().scripts:
            return script, args
        function, words = _function(script.name)
        if script.name == "append":  # a full Redis must accept markers, and delayed records (a call without batches)
            step = args[words["ARGV"].index("transaction")]
            if len(args) == len(words["ARGV"]) or (isinstance(step, bytes) and step.startswith((b"commit", b"abort"))):
                function, _ = _function(script.name, b"_full")
        state = keys[words["KEYS"].index("state")] if "state" in words["KEYS"] else b""
        if "leader_epoch" in words["RETURNS"]:
            command.add_done_callback(partial(self._note, state, words["RETURNS"].index("leader_epoch")))
        return function, (*args, self._seen.get(state, 0))

    def _note(self, state: bytes, position: int, call: asyncio.Future[Any]) -> None:
        if not call.cancelled() and call.exception() is None:
            reply = call.result()[0] if isinstance(call.result(), tuple) else call.result()
            if len(self._seen) >= SEEN_MAX:
                del self._seen[next(iter(self._seen))]
            self._seen[state] = max([self._seen.pop(state, 0), *reply[position : position + 1]])

    def load(self, pipeline: Pipeline) -> None:
        """Load the library. Never with REPLACE, which would forget the token."""

        def loaded(call: asyncio.Future[Any]) -> None:
            self._loading.discard(pipeline)
            failed = isinstance(call.result(), Exception) and "already exists" not in str(call.result())
            before = self._load_error
            self._load_error = str(call.result()).partition(", with args")[0] * failed
            if failed and self._load_error != before:
                log.warning("FUNCTION LOAD has failed at Redis %s: %s", pipeline.address, self._load_error)

        if pipeline not in self._loading and (call := pipeline.send_control("FUNCTION", "LOAD", library().source)):
            self._loading.add(pipeline)
            call.add_done_callback(loaded)

    async def check(self, storage: Storage, key: bytes, replicas: int | None) -> list[Finding]:
        """Raise `StorageError` if the service or a setting is unsuitable. Returns a finding if there is no WAIT."""

        def refuse(text: str, code: ErrorCode = ErrorCode.UNSUPPORTED_VERSION) -> StorageError:
            server = f"Redis at {storage.master_of(key)}"
            return StorageError(code, f"{server} does not let scripts run INFO ({self._problem}), and {text}.")

        try:
            tokens = await asyncio.gather(*(storage.run(self.token, (key,), ()) for _ in range(3)))
        except KafkaError as error:
            if error.retriable and not self._load_error:
                raise
            raise refuse(
                f"runs no functions ({(self._load_error or error.message).rstrip('.')}). RedBroker needs one of the two"
                " to detect records that a failover has lost. ElastiCache Serverless has neither; fix: allow +fcall"
                " +function|load, or use a service that docs/guides/redis.md names"
            ) from None
        if len(set(tokens)) == len(tokens):  # one change can be a failover
            raise refuse("its functions keep no variables, so lost records go unnoticed; fix: use another service")
        if storage.database:
            fix = f"remove /{storage.database} from storage_url, and set key_prefix"
            raise refuse(f"such services have only database 0; fix: {fix}", ErrorCode.INVALID_CONFIG)
        if replicas is None:
            fix = "set replicas (REDBROKER_REPLICAS) to 1 if the database has high availability, otherwise to 0"
            raise refuse(f"such services do not show their replicas; fix: {fix}", ErrorCode.INVALID_CONFIG)
        calls = storage.each_master("WAIT", 1, WAIT_MS)
        for address, count in zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True):
            if isinstance(count, int):
                self.replicas[address] = count
            elif isinstance(count, KafkaError) and not count.retriable:
                loses = "acks=all means one copy, so a failover can lose acknowledged records"
                return [Finding("risk", address, "this service has no WAIT", loses, "choose a plan that has it")]
        return []
