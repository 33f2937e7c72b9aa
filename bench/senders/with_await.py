"""Sends the jobs of with_redbroker.py with `await send`."""

import asyncio
import sys
import time

import uvloop

from bench.senders import print_turn
from bench.senders.with_redbroker import app, count_faces, resize


async def serve() -> None:
    """Take the turns that the input asks for. The event loop also runs between them, as in a web server."""
    async with app.sending():
        while line := await asyncio.to_thread(sys.stdin.readline):
            kind, count = line.split()
            function = count_faces if kind == "result" else resize
            times_s = []
            for number in range(int(count)):
                began_s = time.perf_counter()
                await function.send(number)
                times_s.append(time.perf_counter() - began_s)
            print_turn(times_s)


if __name__ == "__main__":
    uvloop.run(serve())
