"""A Redis master. If it has a replica, its address always leads to the current master, as providers offer it.

The data and the scripts are those of `app.test()`. This file adds what faults need: WAIT, failovers, restarts, a full
memory, and the cache of scripts. `test_redis.py` compares these with a real server.
"""

import hashlib
import os
import pickle
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Protocol

from redbroker.engine.memory.server import MemoryServer
from redbroker.engine.scripts import Script

MASTER = "master"
REPLICA = "replica"
PORT = 6379
MAXMEMORY = 1 << 30
OOM = "OOM command not allowed when used memory > 'maxmemory'."
GROWING = {b"HINCRBY", b"HSET", b"HSETNX", b"RPUSH", b"SET", b"XADD", b"ZADD"}
"""What a full server rejects, unless the script has written already."""
WRITES = GROWING | {
    b"DEL",
    b"EXPIRE",
    b"HDEL",
    b"LPOP",
    b"LTRIM",
    b"PERSIST",
    b"PEXPIRE",
    b"RENAME",
    b"UNLINK",
    b"XTRIM",
    b"ZREM",
    b"ZREMRANGEBYRANK",
    b"ZREMRANGEBYSCORE",
}
CONFIG = {b"appendonly": b"yes", b"appendfsync": b"everysec", b"maxmemory-policy": b"volatile-lru"}


class Client(Protocol):
    """A connection. `written`: the replication offset after its last write."""

    written: int

    def reply(self, value: Any) -> None: ...


class Redis(MemoryServer):
    """The master.

    offset         grows with each write
    used_share     of its memory
    acked          up to where the replica has confirmed the writes; None while it confirms all at once
    on_acked       is called when that changes
    keeps_scripts  if False, it forgets each script that it has run
    is_down        if True, it refuses connections
    command_count  the commands and scripts that it has run, and the commands inside of these
    saved_s        when `save` was last called
    cluster        in a Redis Cluster, the reply to each subcommand of CLUSTER
    """

    def __init__(self, *, has_replica: bool = True) -> None:
        super().__init__(lambda: time.time_ns() // 1_000_000)
        self.offset = 1
        self.used_share = 0.0
        self.has_replica = has_replica
        self.keeps_scripts = True
        self.is_down = False
        self.command_count = 0
        self.saved_s = 0.0
        self.cluster: dict[bytes, Any] = {}
        self.acked: int | None = None
        self.on_acked: Callable[[], None] = lambda: None
        self.publish = self._publish
        self._id = os.urandom(20).hex()
        self._copy = b""
        self._stalled_s = 0.0
        self._has_written = False
        self._scripts: dict[bytes, Script] = {}
        self._channels: defaultdict[bytes, dict[Client, None]] = defaultdict(dict)

    @property
    def is_full(self) -> bool:
        return self.used_share >= 1

    # --- faults --------------------------------------------------------------------------------------------------

    def stop_confirming(self) -> None:
        """The replica confirms no later write, although it may get it."""
        if self.acked is None:
            self.acked = self.offset
            self._stalled_s = time.monotonic()

    def stop_copying(self) -> None:
        """The replica gets no later write."""
        self.stop_confirming()
        self.save()

    def save(self) -> None:
        """Keep a copy of the data, as a snapshot does, or an append-only file that is cut here."""
        self._copy = pickle.dumps((self._database._dict, getattr(self._database, "_expiry_heap", [])))
        self.saved_s = time.monotonic()

    def restart(self) -> None:
        """Start again with the data that was last saved. The caller has closed all connections."""
        self._database._dict, self._database._expiry_heap = pickle.loads(self._copy)
        self._id = os.urandom(20).hex()
        self.flush_scripts()

    def promote(self) -> None:
        """The replica is the master now, with the data that it has. The caller has closed all connections."""
        self.restart()
        self.has_replica = False
        self.acked = 0

    def replicate(self) -> None:
        """There is a replica, and it has everything."""
        self.has_replica = True
        self.acked = None
        self.on_acked()

    def evict(self) -> None:
        """A cache needs all memory: each key with an expiry is deleted."""
        for key in self.command("KEYS", "*"):
            if self.command("PTTL", key) >= 0:
                self.command("DEL", key)

    def flush_scripts(self) -> None:
        """As SCRIPT FLUSH."""
        self._scripts.clear()

    # --- commands ------------------------------------------------------------------------------------------------

    def confirmed(self, client: Client) -> int:
        """How many replicas have the last write of a connection."""
        return int(self.has_replica and (self.acked is None or client.written <= self.acked))

    def answer(self, client: Client, words: list[bytes]) -> Any:
        """The reply to a command; an error is returned as an exception."""
        before = self.offset
        self._has_written = False
        try:
            return self._answer(client, words)
        except Exception as error:
            text = str(error).partition("\n")[0]
            return RuntimeError(text if text.partition(" ")[0].isupper() else f"ERR {text}")
        finally:
            if self.offset != before:
                client.written = self.offset

    def answer_as_replica(self, words: list[bytes]) -> Any:
        """The same for the replica. Clients only ask what it is."""
        match words:
            case [b"INFO", *_]:
                return self._info("role:slave", "master_link_status:up")
            case [b"CONFIG", b"GET", *names]:
                return _configs(names)
            case [b"EVAL", *_]:  # which permissions are missing
                return None
        return []

    def forget(self, client: Client) -> None:
        """A connection is closed."""
        for clients in self._channels.values():
            clients.pop(client, None)

    def _answer(self, client: Client, words: list[bytes]) -> Any:
        match words:
            case [b"EVALSHA", sha, count, *rest]:
                if sha not in self._scripts:
                    raise RuntimeError("NOSCRIPT No matching script. Please use EVAL.")
                found = self._scripts[sha] if self.keeps_scripts else self._scripts.pop(sha)
                self.command_count += 1
                return self.run(found, rest[: int(count)], rest[int(count) :])
            case [b"EVAL", source, *rest]:
                if source.startswith(b"#!lua") and self.is_full:
                    raise RuntimeError(OOM)
                return self._answer(client, [b"EVALSHA", self._load(source), *rest])
            case [b"SCRIPT", b"LOAD", source]:
                return self._load(source)
            case [b"ROLE"]:
                replica = [REPLICA.encode(), b"%d" % PORT, b"%d" % (self.acked or self.offset)]
                return [b"master", self.offset, [replica] * self.has_replica]
            case [b"SSUBSCRIBE", channel]:
                self._channels[channel][client] = None
                return [b"ssubscribe", channel, 1]
            case [b"SUNSUBSCRIBE", channel]:
                self._channels[channel].pop(client, None)
                return [b"sunsubscribe", channel, 0]
            case [b"CONFIG", b"GET", *names]:
                return _configs(names)
            case [b"CLUSTER", subcommand] if self.cluster:
                return self.cluster[subcommand]
            case [b"CLIENT", b"SETNAME", _] | [b"PING"]:
                return b"OK"
        return self._run_command_words(*words)

    def _run_command_words(self, *words: bytes) -> Any:
        self.command_count += 1
        name = words[0]
        if name == b"INFO":
            lag_s = 0 if self.acked is None else time.monotonic() - self._stalled_s
            replica = f"slave0:ip={REPLICA},port={PORT},state=online,offset={self.acked or self.offset},lag={lag_s:.0f}"
            return self._info("role:master", f"connected_slaves:{self.has_replica:d}", *[replica] * self.has_replica)
        if name == b"SPUBLISH":
            super()._run_command_words(*words)
            return len(self._channels[words[1]])
        if name not in WRITES:
            return super()._run_command_words(*words)
        if self.is_full and name in GROWING and not self._has_written:
            raise RuntimeError(OOM)
        self._has_written, reply = True, super()._run_command_words(*words)
        self.offset += bool(reply) or name in (b"HSET", b"HINCRBY", b"ZADD")  # else it has changed nothing
        return reply

    def _load(self, source: bytes) -> bytes:
        sha = hashlib.sha1(source).hexdigest().encode()
        self._scripts[sha] = Script("", source.removeprefix(b"#!lua"), sha)
        return sha

    def _publish(self, channel: bytes, message: bytes) -> None:
        for client in self._channels[channel]:
            client.reply([b"smessage", channel, message])

    def _info(self, *lines: str) -> bytes:
        used = int(MAXMEMORY * self.used_share)
        cluster = f"cluster_enabled:{bool(self.cluster):d}"
        common = ("redis_version:7.2.0", cluster, f"maxmemory:{MAXMEMORY}", f"used_memory:{used}")
        lines = (*lines, f"maxmemory_policy:{CONFIG[b'maxmemory-policy'].decode()}")
        return "\r\n".join([*lines, *common, f"run_id:{self._id}", f"master_replid:{self._id}", ""]).encode()


def _configs(names: list[bytes]) -> list[bytes]:
    return [word for name in names if name in CONFIG for word in (name, CONFIG[name])]
