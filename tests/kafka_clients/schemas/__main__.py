"""Records answers for the tests of schemas.

python -m tests.kafka_clients.schemas       those of Java's libraries; it needs Java and Maven
python -m tests.kafka_clients.schemas URL   those of an empty registry. Then it checks the cases of Java with it
"""

import asyncio
import json
import sys

from redbroker.features.schemas.registry import Registry, get_mock_client
from tests.kafka_clients.schemas import dialog, referee
from tests.support import kafka_jars


async def main(url: str | None = None) -> None:
    if url is not None:
        dialog.RECORDED.write_text("".join(json.dumps(each) + "\n" for each in dialog.answers(url)))
        for at, line in enumerate(referee.RECORDED.read_text().splitlines()):
            await referee.check(json.loads(line), Registry(url, 30), f"checked{at}")
        return
    if isinstance(classes := kafka_jars.libraries("schemas", *referee.LIBRARIES), str):
        sys.exit(classes)
    cases = await referee.judged(referee.drawn(1, 120), Registry("mock://", 30, get_mock_client()), classes)
    referee.RECORDED.write_text("".join(json.dumps(each, separators=(",", ":")) + "\n" for each in cases))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
