"""Counts the words of a text, exactly once: `python -m examples.word_count README.md STORAGE_URL`.

With the URL `embedded:`, it starts a server. The counts stay in Redis, so a second run adds to the first.
"""

import asyncio
import re
import sys
from pathlib import Path

from redbroker import RedBroker


def word_count(storage_url: str | None = None) -> RedBroker:
    """An app that counts the words in the topic `lines`."""
    app = RedBroker(storage_url, application_id="word-count")
    lines = app.stream("lines", partitions=4)
    words = lines.flat_map(lambda line: re.findall(r"[a-z']+", line.lower()))
    words.group_by(lambda word: word).count(store="counts").to("word-counts")
    return app


async def count(text: str, storage_url: str | None) -> dict[str, int]:
    """Send the lines of a text, wait until they are counted, and return all counts."""
    app = word_count(storage_url)
    async with app:
        counts = app.query("counts")
        total = sum([number async for _, number in counts.items()]) + len(re.findall(r"[a-z']+", text.lower()))
        await asyncio.gather(*(app.send("lines", line) for line in text.splitlines()))
        while True:
            found = {word: number async for word, number in counts.items()}
            if sum(found.values()) >= total:
                return found
            await asyncio.sleep(0.05)


if __name__ == "__main__":
    found = asyncio.run(count(Path(sys.argv[1]).read_text(), sys.argv[2] if len(sys.argv) > 2 else None))
    for word, number in sorted(found.items(), key=lambda each: -each[1])[:10]:
        print(f"{number:6} {word}")
