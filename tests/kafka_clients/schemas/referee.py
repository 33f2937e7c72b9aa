"""Lets RedBroker and Java's libraries write and read the same values, and compares the results."""

import asyncio
import json
import subprocess
from pathlib import Path
from random import Random
from typing import Any

from google.protobuf import json_format

from redbroker import Avro, ConsumerRecord, Protobuf
from redbroker.features.schemas.app.topic_schema import TopicSchema
from redbroker.features.schemas.registry import Registry
from tests.kafka_clients.schemas import avro_cases, protobuf_cases
from tests.support import kafka_jars

RECORDED = Path(__file__).with_name("java.jsonl")
LIBRARIES = (
    "org.apache.avro:avro:1.12.2",
    "com.google.protobuf:protobuf-java-util:4.37.1",
    "com.google.protobuf:protobuf-java:4.37.1",
)
Case = dict[str, Any]


def drawn(seed: int, count: int) -> list[Case]:
    """Two of three cases are Avro."""
    random = Random(seed)
    return [avro_cases.Drawing(random).case() if at % 3 else protobuf_cases.case(random) for at in range(count)]


async def judged(cases: list[Case], registry: Registry, classes: Path) -> list[Case]:
    """The cases with our bytes, and with Java's answers."""
    asked = [case | {"ours": (await written(case, registry, f"asked{at}"))[1].hex()} for at, case in enumerate(cases)]
    command = kafka_jars.java(classes, str(Path(__file__).with_name("Referee.java")))
    lines = "".join(json.dumps(each) + "\n" for each in asked).encode()
    done = await asyncio.to_thread(subprocess.run, command, input=lines, capture_output=True, timeout=300, check=False)
    answers = done.stdout.splitlines()
    assert len(answers) == len(asked), f"{done.stderr.decode()[-2000:]} for {asked[len(answers)]}"
    return [case | json.loads(answer) for case, answer in zip(asked, answers, strict=True)]


async def written(case: Case, registry: Registry, topic: str) -> tuple[bytes, bytes]:
    """What RedBroker sends: the id, and the rest."""
    if case["format"] == "AVRO":
        schema = Avro(case["schema"])
        size = 5
        value = avro_cases.in_python(case["schema"], case["value"], {}, with_types=True)
    else:
        schema = Protobuf(protobuf_cases.class_of(case["schema"]), plain_structs=True)
        size = 6
        value = protobuf_cases.in_python(case["fields"], case["value"])
    values = TopicSchema(topic, "value", dict, schema)
    values.connect(registry)
    await values.register(30)
    data = values.serde.encode(value)
    return data[:size], data[size:]


async def check(case: Case, registry: Registry, topic: str) -> None:
    """Java has read our bytes as the value, and we read its bytes as it does: with both versions, and with none."""
    head, ours = await written(case, registry, topic)
    assert ours.hex() == case["ours"], "the bytes have changed; fix: python -m tests.kafka_clients.schemas"
    assert case["is_equal"]
    record = ConsumerRecord(topic, 0, 0, 0, None, head + bytes.fromhex(case["theirs"]))

    async def read(kind: Any, schema: Any) -> Any:
        values = TopicSchema(topic, "value", kind, schema)
        values.connect(registry)
        await asyncio.wait_for(values.load([record]), 60)
        return values.serde.decode(record.value)

    if case["format"] == "AVRO":
        value = typed(avro_cases.in_python(case["schema"], case["value"], {}))
        assert typed(await read(dict, Avro())) == typed(await read(dict, Avro(case["schema"]))) == value
        assert typed(await read(dict, Avro(case["later"]))) == typed(
            avro_cases.in_python(case["later"], case["read"], {})
        )
    else:
        value = protobuf_cases.in_python(case["fields"], case["value"])
        later = protobuf_cases.class_of(case["later"])
        own = None if registry.mock else protobuf_cases.class_of(case["schema"])  # others may return only the text
        assert typed(await read(dict, Protobuf(own, plain_structs=True))) == typed(value)
        message = await read(later, Protobuf(later))
        message.DiscardUnknownFields()
        assert message == json_format.ParseDict(case["read"], later())


def typed(value: Any) -> Any:
    """The same with the type of each part, because 1 == 1.0 == True."""
    if isinstance(value, dict):
        return {key: typed(each) for key, each in value.items()}
    return list(map(typed, value)) if isinstance(value, list) else (type(value), value)
