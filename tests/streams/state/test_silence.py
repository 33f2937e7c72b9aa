"""The rule for quiet partitions, against a model that keeps the whole history and has no state."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.streams.state.silence import Look, Silence

pytestmark = pytest.mark.slow


CLOCK_MS = 1_800_000_000_000
MINUTE_MS = 60_000
HOUR_MS = 3_600_000


@st.composite
def draw_looks(draw: st.DrawFn) -> list[Look]:
    """Draw looks at a partition whose first record is old, or live."""
    start_ms = CLOCK_MS - draw(st.sampled_from([0, 20 * MINUTE_MS, 1_000 * HOUR_MS]))
    looks = [Look(CLOCK_MS, others_ms=start_ms, own_ms=start_ms, end=1, is_done=True)]
    for _ in range(draw(st.integers(0, 30))):
        last = looks[-1]
        is_written = draw(st.sampled_from([False, False, False, True]))
        own_step_ms = draw(st.sampled_from([0, 500, MINUTE_MS, 3 * HOUR_MS])) if is_written else 0
        look = Look(
            clock_ms=last.clock_ms + draw(st.sampled_from([0, 1_000, 3_000, MINUTE_MS, HOUR_MS])),
            others_ms=last.others_ms + draw(st.sampled_from([0, 500, MINUTE_MS, HOUR_MS])),
            own_ms=last.own_ms + own_step_ms,
            end=last.end + is_written,
            is_done=draw(st.sampled_from([True, True, True, False])),
        )
        looks.append(look)
    return looks


def compute_promised_ms(looks: Sequence[Look]) -> int:
    """Return the latest time that the others had long enough ago, with nothing written or unread since."""
    now = looks[-1]
    # A look shows the time of a write only if the task has processed it, and nothing after it.
    processed_ends = {look.end for look in looks if look.is_done}
    writes = [(before, after) for before, after in pairwise(looks) if before.end != after.end]
    lags_ms = [max(0, before.others_ms - after.own_ms) for before, after in writes if after.end in processed_ends]
    patience_ms = min(4_000 + 2 * max(lags_ms, default=0), HOUR_MS)
    promised_ms = -1
    for index, look in enumerate(looks):
        is_silent_since = all(later.is_done and later.end == now.end for later in looks[index:])
        if is_silent_since and now.clock_ms - look.clock_ms >= patience_ms:
            promised_ms = look.others_ms
    return min(promised_ms, now.clock_ms - 15 * MINUTE_MS)


@given(draw_looks())
def test_a_task_may_follow_exactly_as_far_as_the_model_says(looks: list[Look]) -> None:
    silence = Silence()
    for count, look in enumerate(looks, 1):
        silence.observe(look)
        assert silence.follow_ms == compute_promised_ms(looks[:count])


@given(draw_looks())
def test_no_look_is_saved_that_would_release_a_result(looks: list[Look]) -> None:
    silence = Silence()
    for look in looks:
        silence.observe(look)
    for pause_ms in 1_000, 4_000, 15 * MINUTE_MS, HOUR_MS:
        later = looks[-1]._replace(clock_ms=looks[-1].clock_ms + pause_ms)
        is_wanted = silence.may_reach(later.others_ms, later.others_ms, later.clock_ms)
        silence.observe(later)
        assert is_wanted or silence.follow_ms < later.others_ms


def test_the_wait_begins_again_after_an_interruption() -> None:
    silence = Silence()
    look = Look(CLOCK_MS, others_ms=HOUR_MS, own_ms=0, end=1, is_done=True)
    silence.observe(look)
    silence.interrupt()
    silence.observe(look._replace(clock_ms=CLOCK_MS + MINUTE_MS))
    assert silence.follow_ms == -1
    silence.observe(look._replace(clock_ms=CLOCK_MS + MINUTE_MS + 4_000))
    assert silence.follow_ms == HOUR_MS
