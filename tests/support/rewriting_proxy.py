"""A proxy before a Redis, as managed services have. It can reject or change commands, and counts round trips."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

import hiredis

from tests.support.servers import Server

Rewrite = Callable[[list[bytes]], list[bytes] | None]


def error(text: str) -> list[bytes]:
    """A command whose reply is this error."""
    return [b"EVAL", b"return redis.error_reply(ARGV[1])", b"0", text.encode()]


@dataclass
class Proxy:
    """With `hold_s`, replies wait until there were none for so long. Each release is one round trip."""

    hold_s: float
    url: str = ""
    round_trips: int = 0
    connections: int = 0
    """How many connections clients have opened."""
    serving: int = 0
    """The number of the connection whose command `rewrite` gets, from 1."""
    held: list[tuple[asyncio.StreamWriter, bytes]] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None

    def reply(self, writer: asyncio.StreamWriter, data: bytes) -> None:
        self.held.append((writer, data))
        if self.timer:
            self.timer.cancel()
        self.timer = asyncio.get_running_loop().call_later(self.hold_s, self.release)

    def release(self) -> None:
        self.round_trips += 1
        held = self.held
        self.held = []
        for writer, data in held:
            if not writer.is_closing():
                writer.write(data)


@contextlib.asynccontextmanager
async def proxy_to(server: Server, rewrite: Rewrite = lambda _: None, hold_s: float = 0) -> AsyncIterator[Proxy]:
    """`rewrite` returns the words that the server gets instead, or None."""
    proxy = Proxy(hold_s)
    running = set[asyncio.Task[None]]()

    async def requests(reader: asyncio.StreamReader, upstream: asyncio.StreamWriter) -> None:
        parser = hiredis.Reader()
        proxy.connections += 1
        number = proxy.connections
        with contextlib.closing(upstream), contextlib.suppress(OSError):
            while data := await reader.read(1 << 18):
                parser.feed(data)
                proxy.serving = number
                commands = iter(parser.gets, False)
                upstream.write(b"".join(hiredis.pack_command(tuple(rewrite(each) or each)) for each in commands))

    async def replies(reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with contextlib.closing(client), contextlib.suppress(OSError):
            while data := await reader.read(1 << 18):
                proxy.reply(client, data)

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, upstream = await asyncio.open_unix_connection(server.socket_path)
        running.update(map(asyncio.create_task, (requests(reader, upstream), replies(answers, writer))))

    accepting = await asyncio.start_server(connected, "127.0.0.1", 0)
    proxy.url = f"redis://127.0.0.1:{accepting.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        accepting.close()
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
