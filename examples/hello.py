"""Sends a record to Redis, and prints its partition and offset: `python -m examples.hello STORAGE_URL`.

With the URL `embedded:`, it starts a server. It needs no broker process. Kafka clients can read the record through
`redbroker worker` with the same storage.
"""

import asyncio
import sys

from redbroker import Producer, Sent


async def hello(storage_url: str | None) -> Sent:
    """Send a record, and return when it is stored."""
    async with Producer(storage_url) as producer:
        return await producer.send("greetings", "hello, world", key="first", headers={"language": "en"})


if __name__ == "__main__":
    print(asyncio.run(hello(sys.argv[1] if len(sys.argv) > 1 else None)))
