"""An aggregate that becomes None starts again. Each window has the result of its own records, in their order."""

import random

import pytest

from redbroker import RedBroker, hopping, sliding, tumbling
from tests.support.streams import send_together

pytestmark = pytest.mark.slow


SIZE_MS = 6
WINDOWS = {
    "sliding": sliding("6ms", grace="1s"),
    "tumbling": tumbling("6ms", grace="1s"),
    "hopping": hopping("6ms", "2ms", grace="1s"),
}


def add(one: int, other: int) -> int | None:
    return (one + other) or None


def compute_totals(kind: str, records: list[tuple[str, int, int]]) -> dict[tuple[str, int], int]:
    """Return the total of each key and window start, unless it is 0."""
    totals = {}
    for key in {key for key, _, _ in records}:
        own = [(value, time_ms) for other_key, value, time_ms in records if other_key == key]
        if kind == "sliding":
            starts = [start for _, time_ms in own for start in (time_ms - SIZE_MS, time_ms + 1)]
        else:
            starts = list(range(0, 60, SIZE_MS if kind == "tumbling" else 2))
        length_ms = SIZE_MS + 1 if kind == "sliding" else SIZE_MS
        for start in starts:
            if total := sum(value for value, time_ms in own if start <= time_ms < start + length_ms):
                totals[key, start] = total
    return totals


@pytest.mark.parametrize("kind", WINDOWS)
@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("operation", ["aggregate", "reduce"])
async def test_windows_have_the_sum_of_their_records(app: RedBroker, kind: str, is_final: bool, operation: str) -> None:
    draw = random.Random(f"{kind} {is_final} {operation}")
    records = []
    for number in range(60):
        times_ms = [draw.randrange(20, 40) for _ in range(8)]
        if number % 2:
            times_ms.sort()
        records += [(index, (f"k{number}", draw.choice([-2, -1, 1, 2]), ms)) for index, ms in enumerate(times_ms)]
    windowed = app.stream("in", partitions=1).group_by_key().windowed_by(WINDOWS[kind])
    windowed = windowed.final() if is_final else windowed
    sums = windowed.reduce(add) if operation == "reduce" else windowed.aggregate(lambda: 0, add)
    totals = {}

    def note(window, total: int | None) -> None:
        assert total is not None or not is_final
        totals[window.key, window.start_ms] = total

    (sums if is_final else sums.to_stream()).peek(note).to("out")
    async with app.test() as t:
        for first in range(0, 8, 2):
            await send_together(t, "in", [record for index, record in records if first <= index < first + 2])
        await send_together(t, "in", [("end", 1, 5_000)])
    found = {window: total for window, total in totals.items() if total is not None and window[0] != "end"}
    assert found == compute_totals(kind, [record for _, record in records])
