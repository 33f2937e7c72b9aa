"""The messages between the app and a child: a length, and a pickled tuple whose first item is the kind.

    app ──► child    ("call", id of the function, arguments, trace context, log fields)    ("end",)
    child ──► app    ("progress", value)    ("returned", value, is_last)    ("raised", failure, is_last)
                     ("log", id of the handler, fields of the record, failure, formatted line)
                     ("soft_limit", seconds)    ("result_wait", number of the call, event, queue, id of the job)
                     ("sends", number of the call, 1 if one begins or -1 if one ends)
                     ("metrics", changes)    ("record_counts", number of the call, stored, failed)
                     ("failure_changes", number of the call, what it has bound), right before "raised"

A child first reports its start, as if a call had returned or raised. `is_last`: the app must end the child now. Only
processes of one app exchange these messages. They are never stored.
"""

import asyncio
import pickle
import socket
import threading
from typing import Any, BinaryIO

Message = tuple[Any, ...]
LENGTH_BYTES = 8
SEND_LOCK = threading.RLock()


def encode(*message: Any) -> bytes:
    """Return the bytes of a message: its length, and the pickled tuple."""
    pickled = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(pickled).to_bytes(LENGTH_BYTES) + pickled


def send(calls: socket.socket, *message: Any) -> None:
    """Send a message of a child. Any thread can call this."""
    with SEND_LOCK:
        calls.sendall(encode(*message))


def read(stream: BinaryIO) -> Message | None:
    """Block until the next message arrives, and return it. Return None if the other process has ended."""
    length = int.from_bytes(stream.read(LENGTH_BYTES))
    pickled = stream.read(length)
    if length == 0 or len(pickled) != length:
        return None
    message: Message = pickle.loads(pickled)
    return message


async def receive(stream: asyncio.StreamReader) -> Message | None:
    """Await the next message, and return it. Return None if the other process has ended."""
    try:
        length = int.from_bytes(await stream.readexactly(LENGTH_BYTES))
        pickled = await stream.readexactly(length)
    except asyncio.IncompleteReadError, OSError:
        return None
    message: Message = pickle.loads(pickled)
    return message
