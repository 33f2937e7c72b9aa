"""Tries commands and scripts on each master, in one pipeline, without changing any data.

`PERMISSION_CHECK_SCRIPT` in `permissions.py` asks Redis which commands it knows and allows. It cannot see what a proxy
before Redis rejects.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.engine.redis.rejections import WRITE_PROBE
from redbroker.engine.storage import Argument

if TYPE_CHECKING:
    from redbroker.engine.redis.command import ControlCommand
    from redbroker.engine.redis.storage import RedisStorage

Probes = Mapping[str, Sequence[Argument]]
"""Commands, by what they try."""
LIBRARIES_PROBE = "return cjson.encode({struct.unpack('>h', 'ab')})"
PUBLISH_PROBE = "return redis.call('SPUBLISH', KEYS[1], '')"


def build_harmless_probes(key: bytes, *, thorough: bool) -> Probes:
    """Return commands that show what a master runs, and change nothing. `key` must not exist.

    With `thorough`, add those that only `redbroker doctor` tries.
    """
    probes: dict[str, Sequence[Argument]] = {
        "cjson and struct in scripts": ("EVAL", LIBRARIES_PROBE, 1, key),
        "EVALSHA": ("EVALSHA", hashlib.sha1(LIBRARIES_PROBE.encode()).hexdigest(), 1, key),
        "TIME in scripts": ("EVAL", "return redis.call('TIME')", 1, key),
        "SPUBLISH in scripts": ("EVAL", PUBLISH_PROBE, 1, key),
        "PING": ("PING",),
        "TIME": ("TIME",),
        # These two lack their arguments, so they do not run. Their errors show whether they exist.
        "SSUBSCRIBE": ("SSUBSCRIBE",),
        "CONFIG SET": ("CONFIG", "SET"),
    }
    for name in ("GET", "HGETALL", "HKEYS", "HLEN", "HRANDFIELD", "LLEN"):
        probes[name] = (name, key)
    for name in ("HGET", "HMGET", "HEXISTS"):
        probes[name] = (name, key, 0)
    for name in ("XRANGE", "ZRANGE", "ZCOUNT"):
        probes[name] = (name, key, 0, 0)
    if thorough:
        topic_key = key.replace(b"{", b"{t")  # another hash tag than that of the metadata, as the keys of topics have
        probes |= {
            "MEMORY USAGE": ("MEMORY", "USAGE", key),
            "SCAN": ("SCAN", 0, "COUNT", 1),
            "HSCAN": ("HSCAN", key, 0),
            "scripts that begin with #!lua": ("EVAL", WRITE_PROBE, 1, key),
            "commands on the keys of topics": ("HLEN", topic_key),
            "commands on the channels of topics": ("EVAL", PUBLISH_PROBE, 1, topic_key),
        }
    return probes


async def probe_masters(storage: RedisStorage, build_probes: Callable[[bytes], Probes]) -> dict[str, dict[str, Any]]:
    """Send probes to each master, and return the replies by master and probe, including error replies.

    `build_probes` gets a key of the master that does not exist. The replies of an unreachable master are missing.
    """
    calls_by_master: dict[str, dict[str, ControlCommand]] = {}
    all_calls: list[ControlCommand] = []
    for pipeline, key in storage.find_probe_keys().items():
        calls = {}
        for name, command in build_probes(key).items():
            if call := pipeline.send_control(*command):
                calls[name] = call
        calls_by_master[str(pipeline.address)] = calls
        all_calls += calls.values()
    if all_calls:
        await asyncio.wait(all_calls, timeout=storage.settings.storage_timeout_ms / 1000)
    replies_by_master = {}
    for server, calls in calls_by_master.items():
        replies_by_master[server] = {name: call.result() for name, call in calls.items() if call.done()}
    return replies_by_master
