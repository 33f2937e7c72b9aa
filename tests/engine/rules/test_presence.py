"""The rule that decides whether the process of a member is gone."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.presence import CREDIT_S_MAX, GRACE_S, Sighting, Suspects, observe

pytestmark = pytest.mark.slow

FAILED = Sighting()
ABSENT = Sighting(is_present=True, era="1", absent_ids=("a",))
sightings = st.sampled_from(
    [FAILED, ABSENT._replace(absent_ids=("b",)), ABSENT._replace(era="2"), ABSENT._replace(absent_ids=("b", "a"))]
)
gaps_s = st.sampled_from([0.0, 0.125, 0.25, 1.0, 30.0])
runs = st.lists(st.tuples(sightings, st.lists(gaps_s, min_size=1, max_size=12)), max_size=6)


@given(runs)
def test_a_member_is_gone_exactly_after_an_unbroken_absence(runs: list[tuple[Sighting, list[float]]]) -> None:
    suspects = Suspects()
    now_s = 0.0
    history: list[tuple[Sighting, float]] = []  # the newest check first, each with the time since the one before
    for sighting, gaps in runs:
        for gap_s in gaps:
            now_s += gap_s
            suspects = observe(suspects, sighting, now_s)
            history.insert(0, (sighting, gap_s))
            era = sighting.era
            absence = list(
                itertools.takewhile(lambda check, era=era: "a" in check[0].absent_ids and check[0].era == era, history)
            )
            watched_s = sum(min(gap_s, CREDIT_S_MAX) for _, gap_s in absence[:-1])
            assert ("a" in suspects.gone_ids) == (watched_s >= GRACE_S)


def test_a_time_without_replies_does_not_count_as_an_absence() -> None:
    suspects = observe(Suspects(), ABSENT, now_s=0)
    assert not observe(suspects, ABSENT, now_s=100).gone_ids
