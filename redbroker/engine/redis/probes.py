"""Tries commands and scripts on each master, in one pipeline, without changing any data.

`CHECK` in `permissions.py` asks Redis which commands it knows and allows. It cannot see what a proxy before Redis rejects.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import hiredis

from redbroker.engine.redis.rejections import PROBE
from redbroker.engine.redis.reply_errors import CODES, code_of
from redbroker.engine.storage import Argument

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage

Probes = Mapping[str, Sequence[Argument]]
"""Commands, by what they try."""
LIBRARIES = "return cjson.encode({struct.unpack('>h', 'ab')})"
PUBLISH = "return redis.call('SPUBLISH', KEYS[1], '')"
ACCEPTED = ("NOSCRIPT", "wrong number of arguments", "with replica instances")
"""Errors of commands that exist. The last one is from a master that was just replaced."""


def harmless(key: bytes, *, thorough: bool) -> Probes:
    """What is tried with a key that does not exist. `thorough`: also what only `redbroker doctor` tries."""
    return {
        "cjson and struct in scripts": ("EVAL", LIBRARIES, 1, key),
        "EVALSHA": ("EVALSHA", hashlib.sha1(LIBRARIES.encode()).hexdigest(), 1, key),
        "TIME in scripts": ("EVAL", "return redis.call('TIME')", 1, key),
        "SPUBLISH in scripts": ("EVAL", PUBLISH, 1, key),
        **{name: (*name.split(),) for name in ("PING", "TIME", "SSUBSCRIBE", "CONFIG SET")},  # two lack arguments
        **{name: (name, key) for name in ("GET", "HGETALL", "HKEYS", "HLEN", "HRANDFIELD", "LLEN")},
        **{name: (name, key, 0) for name in ("HGET", "HMGET", "HEXISTS")},
        **{name: (name, key, 0, 0) for name in ("XRANGE", "ZRANGE", "ZCOUNT")},
    } | (
        {
            "MEMORY USAGE": ("MEMORY", "USAGE", key),
            "SCAN": ("SCAN", 0, "COUNT", 1),
            "HSCAN": ("HSCAN", key, 0),
            "scripts that begin with #!lua": ("EVAL", PROBE, 1, key),
            "commands on the keys of topics": ("HLEN", other := key.replace(b"{", b"{t")),
            "commands on the channels of topics": ("EVAL", PUBLISH, 1, other),
        }
        if thorough
        else {}
    )


async def try_each(storage: RedisStorage, probes: Callable[[bytes], Probes]) -> dict[str, dict[str, Any]]:
    """The replies by master and probe, also errors. Those of an unreachable master are missing."""
    sent = {
        str(pipeline.address): {name: pipeline.send_control(*command) for name, command in probes(key).items()}
        for pipeline, key in storage.probe_keys().items()
    }
    if calls := [call for each in sent.values() for call in each.values() if call]:
        await asyncio.wait(calls, timeout=storage.settings.storage_timeout_ms / 1000)
    return {
        at: {name: call.result() for name, call in each.items() if call and call.done()} for at, each in sent.items()
    }


def is_refusal(reply: Any) -> bool:
    """Whether a reply means that the command never runs there. A full server or a failover does not mean this."""
    if not isinstance(reply, hiredis.ReplyError):
        return False
    return code_of(str(reply)) not in CODES and not any(words in str(reply) for words in ACCEPTED)
