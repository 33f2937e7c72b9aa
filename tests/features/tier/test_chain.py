"""The log of a partition from the names of its objects."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.features.tier.chain import build_chain
from redbroker.features.tier.objects import LogObject
from tests.support.repetitions import quick_and_long

pytestmark = pytest.mark.slow


def made(first: int, last: int, epoch: int = 1, token: str = "") -> LogObject:
    return LogObject(first, last, 1_000 + last, epoch, 10 * last, token or f"{first:04x}{last:04x}")


def test_the_newer_epoch_wins_and_the_chain_has_no_gap() -> None:
    old = [made(0, 99), made(100, 199), made(200, 299)]
    new = [made(100, 149, 1, "again000"), made(150, 320, 5)]
    assert build_chain([*old, *new]).objects == [old[0], *new]
    assert build_chain(old).objects == old
    assert build_chain([]).end == 0


def test_after_a_gap_the_newest_records_are_kept_and_the_others_reported() -> None:
    chain = build_chain([made(0, 99), made(200, 299), made(300, 399)])
    assert (chain.start, chain.end) == (200, 400)
    assert chain.unused == [made(0, 99)]


def test_a_log_that_began_again_replaces_the_old_one() -> None:
    chain = build_chain([made(0, 99), made(100, 199), made(0, 20, 9)])
    assert (chain.start, chain.end) == (0, 21)
    assert chain.unused == [made(0, 99), made(100, 199)]


def test_deleted_records_stay_deleted() -> None:
    chain = build_chain([made(0, 99), made(100, 199), made(200, 299)])
    assert chain.since(150).objects == [made(100, 199), made(200, 299)]
    assert chain.since(300) == chain.since(0) == chain


Steps = st.lists(
    st.tuples(
        st.sampled_from(["copy", "copy", "copy", "orphan", "epoch", "restart", "expire", "trim"]), st.integers(1, 50)
    ),
    max_size=60,
)


@pytest.mark.parametrize("examples", quick_and_long(30, settings.default.max_examples))
def test_every_recorded_object_is_found(examples: int) -> None:
    @settings(max_examples=examples)
    @given(Steps, st.randoms(use_true_random=False))
    def check_example(steps: list[tuple[str, int]], random: object) -> None:
        """Model of the bucket: Redis records a chain. Other objects are left by workers that died, and by retention."""
        recorded: list[LogObject] = []
        left: list[LogObject] = []
        # the first offset that is not copied, and the leader epoch
        end = 0
        epoch = 1
        for number, (step, size) in enumerate(steps):
            new = made(end, end + size - 1, epoch, f"{number:08x}")
            if step == "copy":
                recorded.append(new)
                end += size
            elif step == "orphan":  # it was written, but not recorded; other workers copy the same records again
                left.append(new)
            elif step == "epoch":
                epoch += 1
            elif step == "restart" and recorded:  # Redis forgets the last object, and writes other records there
                lost = recorded.pop()
                left.append(lost)
                end = lost.first_offset
                epoch = epoch + 1
            elif step == "expire" and recorded:  # not deleted yet
                left.append(recorded.pop(0))
            elif step == "trim" and recorded:  # deleted at once
                recorded.pop(0)
        mixed = [*recorded, *left]
        random.shuffle(mixed)  # type: ignore[attr-defined]
        chain = build_chain(mixed)
        for one, other in zip(chain.objects, chain.objects[1:], strict=False):
            assert one.last_offset + 1 == other.first_offset
            assert one.leader_epoch <= other.leader_epoch
        if recorded and recorded[-1].leader_epoch == max(entry.leader_epoch for entry in mixed):
            assert chain.start <= recorded[0].first_offset
            assert chain.end >= recorded[-1].last_offset + 1
            for each in recorded:  # its records are there, perhaps in another object of the same epoch
                covering = [
                    other
                    for other in chain.objects
                    if other.first_offset <= each.last_offset and other.last_offset >= each.first_offset
                ]
                assert {other.leader_epoch for other in covering} == {each.leader_epoch}

    check_example()
