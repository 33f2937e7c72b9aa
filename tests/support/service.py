"""A model of Redis Cloud, Redis Software and Azure Managed Redis: a proxy before a real master and its replica.

    INFO                    has no master_replid, run_id or maxmemory, and always lists a replica at 0.0.0.0:0
    scripts and functions   cannot run INFO, or use a key that their call does not name
    keys of two slots       are rejected, as in a database with several shards. The model has only one
    SELECT                  does nothing
    CONFIG GET              finds none of the settings that RedBroker asks for
    ROLE, CLUSTER, …        are unknown
    a failover              closes only the connections that wait for the reply to a write

The sources are the pages below redis.io/docs/latest/operate/rs/references/compatibility, and reports of users. That
connections stay open is an assumption: it is the harder case. The proxy has a thread of its own.
"""

import asyncio
import contextlib
import hashlib
import re
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import hiredis

from redbroker.engine.slots import key_slot
from tests.support.clusters import in_step
from tests.support.servers import Server, free_port, started

UNKNOWN = b"ROLE CLUSTER ASKING REPLICAOF FAILOVER READONLY DEBUG BGSAVE BGREWRITEAOF"
REPLICATION = b"role:master\r\nconnected_slaves:1\r\nslave0:ip=0.0.0.0,port=0,state=online,offset=0,lag=0\r\n"
HIDDEN = re.compile(rb"(?m)^(master_|second_repl|slave|connected_slaves|run_id|maxmemory:|mem_not_counted).*\n")
GUARD = b"""
local function guarded(KEYS, run, name, ...)
  local words, problem = {...}, name == 'INFO' and 'ERR This Redis command is not allowed from script'
  local keys = ({TIME = 0, INFO = 0, RENAME = 2, UNLINK = #words, DEL = #words, EXISTS = #words})[name]
  for i = 1, keys or 1 do
    local declared = false
    for _, key in ipairs(KEYS) do declared = declared or key == words[i] end
    if not declared then problem = 'ERR script tried accessing undeclared key ' .. words[i] end
  end
  if problem and run == redis.call then error({err = problem}) end
  return problem and {err = problem} or run(name, ...)
end
"""


def guarded(source: bytes) -> bytes:
    """A script or a library with the limits of the service."""
    first, newline, rest = source.partition(b"\n") if source.startswith(b"#!") else (b"", b"", source)
    return first + newline + GUARD + re.sub(rb"(redis\.p?call)\(", rb"guarded(KEYS, \1, ", rest)


def encoded(reply: Any) -> bytes:
    if isinstance(reply, bytes):
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if isinstance(reply, list):
        return b"*%d\r\n%b" % (len(reply), b"".join(map(encoded, reply)))
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    return b"$-1\r\n" if reply is None else b"-%b\r\n" % str(reply).encode()


@dataclass
class Request:
    """A command for the master, and what makes the client's reply of its reply."""

    words: list[bytes]
    answer: Callable[[Any], bytes] = encoded
    sent: bool = False

    @property
    def only_reads(self) -> bool:
        name = self.words[0]
        return name in (b"WAIT", b"PING", b"INFO") or (name == b"FCALL" and self.words[1].endswith(b"_token"))


def answered(reply: Any) -> Request:
    """The proxy replies itself. PING keeps the order."""
    return Request([b"PING"], lambda _: encoded(reply))


class Service:
    """The proxy. It has the methods of a storage in fault runs, too."""

    def __init__(self, master: Server, replica: Server) -> None:
        self.nodes = [master, replica]
        self.master = master
        self.replica = replica
        self.port = free_port()
        self.url = f"redis://127.0.0.1:{self.port}"
        self.unknown = set(UNKNOWN.split())
        """Add WAIT for a small plan."""
        self.crdt = b""
        """The reply to INFO crdt."""
        self.edit: Callable[[bytes], bytes] = bytes
        """Changes each library before it is loaded."""
        self.errors: list[str] = []
        """What the guard of scripts has rejected."""
        self.failed_over = False
        self._shas: dict[bytes, bytes] = {}
        self._backends: set[asyncio.StreamWriter] = set()

    # --- failovers -----------------------------------------------------------------------------------------------

    def cut_off_replica(self) -> None:
        """The replica receives no more writes."""
        self.replica.command("REPLICAOF", "NO", "ONE")

    def fail_over(self) -> None:
        """Promote the replica. The old master notices nothing, until `heal`."""
        self.cut_off_replica()

        async def switch() -> None:
            self.master, self.replica, self.failed_over = self.replica, self.master, True
            for each in self._backends:
                each.transport.abort()

        asyncio.run_coroutine_threadsafe(switch(), self._loop).result()

    def heal(self) -> None:
        """Continue paused servers, restart dead ones, and wait until the replica is in sync."""
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.cont()
                node.wait_ready()
            else:
                node.start()
        self.replica.command("REPLICAOF", "127.0.0.1", self.master.port)
        self.master.command("CONFIG", "SET", "maxmemory", 0)
        in_step(self.master)
        self.master.command("DEL", "step")
        self.failed_over = False

    def master_of(self, slot: int) -> Server:
        """The only one."""
        return self.master

    def replica_of(self, master: Server) -> Server:
        """The only one, if it replicates."""
        with contextlib.suppress(OSError, hiredis.ReplyError):
            if self.replica.command("ROLE", timeout_s=1)[0] == b"slave":
                return self.replica
        raise AssertionError("no replica")

    # --- the proxy -----------------------------------------------------------------------------------------------

    def _request(self, words: list[bytes]) -> Request:
        name = words[0] = words[0].upper()
        if name in self.unknown or (name == b"CONFIG" and words[1].upper() != b"GET"):
            return answered(hiredis.ReplyError(f"ERR unknown command '{name.decode()}'"))
        if name in (b"EVAL", b"EVALSHA", b"FCALL") and len(set(map(key_slot, words[3 : 3 + int(words[2])]))) > 1:
            return answered(hiredis.ReplyError("CROSSSLOT Keys in request don't hash to the same slot"))
        match words:
            case [b"SELECT", _]:
                return answered(b"OK")
            case [b"CONFIG", *_]:
                return answered([])
            case [b"INFO", b"crdt"]:
                return answered(self.crdt)
            case [b"INFO", *_]:
                return Request(words, _info)
            case [b"EVAL", source, *rest]:
                return Request([name, self._script(source), *rest])
            case [b"SCRIPT", b"LOAD", source]:
                return Request([name, b"LOAD", self._script(source)])
            case [b"EVALSHA", sha, *rest]:
                return Request([name, self._shas.get(sha, sha), *rest])
            case [b"FUNCTION", b"LOAD", *options, source]:
                return Request([name, b"LOAD", *options, guarded(self.edit(source))])
        return Request(words)

    def _script(self, source: bytes) -> bytes:
        changed = guarded(source)
        self._shas[hashlib.sha1(source).hexdigest().encode()] = hashlib.sha1(changed).hexdigest().encode()
        return changed

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pending: deque[Request] = deque()
        channels: set[bytes] = set()
        backend: asyncio.StreamWriter | None = None

        def send(requests: Any) -> None:
            if backend is not None and not backend.is_closing():
                backend.write(b"".join(hiredis.pack_command(tuple(each.words)) for each in requests))
                for each in requests:
                    each.sent = True

        def answer(reply: Any) -> bytes:
            if isinstance(reply, hiredis.ReplyError) and re.search("undeclared|not allowed from", str(reply)):
                self.errors.append(str(reply))
            if isinstance(reply, list) and reply[:1] == [b"smessage"]:
                return encoded(reply)
            request = pending.popleft()
            if request.words[0] in (b"SSUBSCRIBE", b"SUNSUBSCRIBE") and isinstance(reply, list):
                (channels.add if reply[0] == b"ssubscribe" else channels.discard)(reply[1])
            return request.answer(reply)

        async def follow_master() -> None:
            nonlocal backend
            while all(each.only_reads or not each.sent for each in pending):
                master = self.master
                try:
                    replies, backend = await asyncio.open_unix_connection(master.socket_path)
                except OSError:
                    await asyncio.sleep(0.05)
                    continue
                self._backends.add(backend)
                try:
                    if master is self.master:
                        pending.extendleft(Request([b"SSUBSCRIBE", each], lambda _: b"") for each in channels)
                        send(pending)
                        async for some in _parsed(replies):
                            writer.write(b"".join(map(answer, some)))
                finally:
                    self._backends.discard(backend)
                    backend.close()
            writer.close()

        following = asyncio.create_task(follow_master())
        try:
            async for commands in _parsed(reader):
                requests = [self._request(words) for words in commands]
                pending.extend(requests)
                send(requests)
        except asyncio.CancelledError:
            pass  # the proxy ends
        finally:
            following.cancel()
            writer.close()

    @contextlib.contextmanager
    def listening(self) -> Iterator[Service]:
        """Accept connections during the block."""
        ready: Future[asyncio.Event] = Future()

        async def run() -> None:
            self._loop = asyncio.get_running_loop()
            end = asyncio.Event()
            server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
            ready.set_result(end)
            await end.wait()
            server.close()

        thread = threading.Thread(target=lambda: asyncio.run(run()), daemon=True)
        thread.start()
        end = ready.result(30)
        try:
            yield self
        finally:
            self._loop.call_soon_threadsafe(end.set)
            thread.join()


def _info(reply: Any) -> bytes:
    if isinstance(reply, bytes):
        reply = re.sub(rb"(?m)^role:\w+\r\n", REPLICATION, HIDDEN.sub(b"", reply))
    return encoded(reply)


async def _parsed(stream: asyncio.StreamReader) -> Any:
    """Yield the commands or replies of each read, until the connection ends."""
    parser = hiredis.Reader()
    with contextlib.suppress(OSError):
        while data := await stream.read(1 << 18):
            parser.feed(data)
            found = []
            while (each := parser.gets()) is not False:
                found.append(each)
            yield found


@contextlib.contextmanager
def a_service(
    *options: str, binary: str | None = None, prepare: Callable[[list[Server]], object] = list
) -> Iterator[Service]:
    """A service with high availability. `prepare` is shown the servers before they start."""
    nodes = [Server(*options, binary=binary), Server(*options, binary=binary)]
    prepare(nodes)
    with started(nodes), Service(*nodes).listening() as service:
        service.heal()
        yield service
        assert not service.errors
