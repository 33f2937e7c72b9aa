"""A stream application that is reset after resent dead letters."""

import asyncio
import json
from pathlib import Path
from typing import Any

from redbroker import RedBroker
from tests.system.stored.apps import settled
from tests.system.stored.cluster import YEAR_2020_MS
from tests.system.stored.repairs import create_topics, run_command
from tests.system.stored.routes import send

RESULTS = {"meter": [20, 1, 3]}
"""What `finish` must return: the original of the unchanged copy, in its position, and only the corrected copy."""


async def process(storage: str, *, kwh_max: int) -> dict[str, Any]:
    """Collect the readings of each meter, and return them. One above `kwh_max` becomes a dead letter."""

    def stamp(reading: dict[str, Any]) -> int:
        return YEAR_2020_MS + reading["s"] * 1000

    def collect(reading: dict[str, Any], earlier: list[int]) -> list[int]:
        if reading["kwh"] > kwh_max:
            raise ValueError(reading)
        return [*earlier, reading["kwh"]]

    app = RedBroker(storage, application_id="metering")
    readings = app.stream("readings", timestamp=stamp, dlq="readings.dlq")
    readings.group_by_key().aggregate(list, collect, store="collected")
    async with app:
        await settled(app)
        return {key: value async for key, value in app.query("collected").items()}


def begin(storage: str, folder: Path) -> None:
    """Resend one failed reading as it is, and another with a correction. Then reset the application."""
    asyncio.run(create_topics(storage, "readings", "readings.dlq"))
    for second, kwh in enumerate((20, 1, 300)):
        asyncio.run(send(storage, "readings", "meter", second, kwh=kwh))
    asyncio.run(process(storage, kwh_max=10))
    correction = folder / "correction.json"
    correction.write_text(json.dumps({"s": 2, "kwh": 3}))
    run_command(storage, "dlq resend readings.dlq 0:0 --yes")
    run_command(storage, f"dlq resend readings.dlq 0:1 --value {correction} --yes")
    correction.unlink()
    run_command(storage, "streams reset metering --yes")


def finish(storage: str) -> dict[str, Any]:
    """Process the topic again, so that no reading fails. Return the readings that count."""
    return asyncio.run(process(storage, kwh_max=1000))
