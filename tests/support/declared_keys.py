"""A referee for all tests: scripts use only the keys and channels that their call names, and these are in one slot.

It sees the keys of each call, and in memory also each command of a script. On real servers, the model of a service
(`service.py`) rejects the commands. `tests/test_house.py` finds computed keys in scripts that no test runs there.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import pytest

from redbroker.engine.memory.server import MemoryServer
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import Script
from redbroker.engine.slots import key_slot
from tests.support.lua_files import list_script_files

NAMES = {path.stem for path in list_script_files()}
KEYS = {b"TIME": 0, b"INFO": 0, b"RENAME": 2, b"UNLINK": 999, b"DEL": 999, b"EXISTS": 999}
"""How many arguments of a command are keys, unless it is one."""
SEVERAL_SLOTS = {"open_new_partitions", "read_leader_epochs", "register_appended"}
"""These have keys of several slots, as long as the server accepts that."""

violations: list[str] = []
slot_of = lru_cache(4096)(key_slot)


def check_slots(script: Script, keys: Sequence[bytes]) -> None:
    """One key may be elsewhere: the outcome that is sent with its markers. After CROSSSLOT, they are sent apart."""
    if script.name in ("append", "end_offsets") and keys[-1].endswith(b"}:transaction"):
        keys = keys[:-1]
    if script.name in NAMES and len(set(map(slot_of, keys))) > 1:
        violations.append(f"{script.name} has keys of several slots: {keys}")


def watch(patch: pytest.MonkeyPatch) -> None:
    """Add to `violations` from now on."""
    run = MemoryServer.run
    call = MemoryServer._call
    prefix = RedisStorage._create_prefix

    def watched_run(server: Any, script: Script, keys: Sequence[bytes], args: Any) -> Any:
        check_slots(script, keys)
        server.running = script.name, keys
        return run(server, script, keys, args)

    def watched_call(server: Any, *words: Any) -> Any:
        name, keys = server.running
        if name in NAMES:
            for key in words[1 : 1 + KEYS.get(words[0], 1)]:
                if key not in keys:
                    violations.append(f"{name} has not declared {key!r}")  # noqa: PERF401  # a generator is slower
        return call(server, *words)

    def watched_prefix(storage: RedisStorage, script: Script, names: tuple[bytes, ...], arguments: int) -> Any:
        if not (storage.mixes_slots and (script.is_joined or script.name in SEVERAL_SLOTS)):
            check_slots(script, names)
        return prefix(storage, script, names, arguments)

    patch.setattr(MemoryServer, "run", watched_run)
    patch.setattr(MemoryServer, "_call", watched_call)
    patch.setattr(RedisStorage, "_create_prefix", watched_prefix)
