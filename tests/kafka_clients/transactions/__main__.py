"""Writes what a Kafka server answers in all scenes, or in those whose names begin like one of the words.

    python -m tests.kafka_clients.transactions 127.0.0.1:9092 "EndTxn v5" AddOffsets

With `--wrong`, it writes only the answers that are wrong for RedBroker.
"""

import asyncio
import sys

from tests.kafka_clients.transactions.answers import record, written, wrong
from tests.support.wire_client import WireClient

words = [word for word in sys.argv[1:] if not word.startswith("--")]
host, _, port = words[0].rpartition(":")
answers = asyncio.run(record(WireClient(host, int(port)), *words[1:]))
if "--wrong" in sys.argv:
    for scene, cells in answers.items():
        print(f"[{scene}]", *wrong(scene, cells), sep="\n")
else:
    print(written(answers), end="")
