"""A seal does not disturb the rest of a commit's metadata, and a return passes no record that is not done."""

import itertools

import pytest

from redbroker.app.handlers.commit.deliveries import parse_metadata
from redbroker.app.handlers.handler_inbox import SEAL_CHARACTERS
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.rules.done_records import DoneRecords, format_done, parse_done
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.skipped_events import Ledger, ResetLimit, parse_ledger
from redbroker.features.outbox.checkpoints import Seal, add_seal, choose_position, parse_seal

SEAL = Seal(*[2**48 - 1] * 6)
DONE = DoneRecords(end=9, leader_epoch=0, open_ranges=[(2, 3), (6, 7)], open_names={}, open_types={})


@pytest.mark.parametrize("deliveries", ["", "open", "open 3:1", "3:1"])
@pytest.mark.parametrize("note", ["", format_done(2, DONE.pack())])
@pytest.mark.parametrize("ledger", ["", Ledger(reset_limit=ResetLimit(2)).encode()])
def test_the_other_parts_of_the_metadata_mean_the_same(deliveries: str, note: str, ledger: str) -> None:
    plain = " ".join(part for part in (deliveries, note, ledger) if part)
    sealed = add_seal(plain, SEAL)
    assert (parse_seal(plain), parse_seal(sealed)) == (None, SEAL)
    assert len(sealed) <= len(plain) + SEAL_CHARACTERS
    assert parse_metadata(OffsetAndMetadata(2, sealed)) == parse_metadata(OffsetAndMetadata(2, plain))
    assert parse_done(2, sealed) == parse_done(2, plain)
    assert parse_ledger(sealed) == parse_ledger(plain)


def test_a_return_passes_only_what_is_known_or_forgotten_and_repeats_nothing_forgotten() -> None:
    currents = [GroupPosition(2, DONE), GroupPosition(1), GroupPosition(9)]
    for known_offset, current, forgotten_end in itertools.product(range(10), currents, range(10)):
        position = choose_position(GroupPosition(known_offset), current, forgotten_end=forgotten_end)
        for offset in range(12):
            is_settled = offset < max(known_offset, forgotten_end)
            assert position.is_done(offset, None) == (is_settled and current.is_done(offset, None))
