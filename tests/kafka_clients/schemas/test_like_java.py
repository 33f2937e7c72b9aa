"""Java's Avro and Protobuf read what RedBroker writes, and RedBroker reads what they write, also with later schemas."""

import json
import secrets
from typing import Any

import pytest

from redbroker.features.schemas.registry import Registry, get_mock_client
from tests.kafka_clients.schemas import referee
from tests.support import kafka_jars
from tests.support.tools import fetched

pytestmark = pytest.mark.slow


async def check_all(cases: list[referee.Case], registry: Registry) -> None:
    for at, case in enumerate(cases):
        try:
            await referee.check(case, registry, f"checked{at}")
        except Exception as error:
            error.add_note(json.dumps(case))
            raise


def in_memory() -> Any:
    return Registry("mock://", 30, get_mock_client())


async def test_with_recorded_answers() -> None:
    cases = list(map(json.loads, referee.RECORDED.read_text().splitlines()))
    assert len(cases) >= 100
    await check_all(cases, in_memory())


@pytest.mark.matrix
@pytest.mark.timeout(900)
@pytest.mark.long
async def test_with_new_cases() -> None:
    classes = fetched(kafka_jars.libraries("schemas", *referee.LIBRARIES), "Java and Maven")
    await check_all(await referee.judged(referee.drawn(secrets.randbits(32), 600), in_memory(), classes), in_memory())
