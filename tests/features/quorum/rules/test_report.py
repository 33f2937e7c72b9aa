"""Who leads, by what the voters report."""

import json
from dataclasses import replace

import pytest

from redbroker.features.quorum.rules.report import SILENT_MS_MAX, QuorumReport, VoterStatus
from redbroker.features.quorum.rules.state import VERBATIM_FIELDS, QuorumState, Shard
from redbroker.features.quorum.rules.voter import Entry
from tests.support.later_version import VALUE, add_fields, lost_fields

STATE = QuorumState("c", {1: "a:1", 2: "b:1", 3: "c:1"}, ())


@pytest.mark.parametrize(
    ("replies", "leader"),
    [
        ([(1, 7, "2:x", 0), (2, 7, "2:x", 0), (3, 7, "2:x", 0)], 2),
        ([(1, 7, "2:x", 0), (2, 7, "2:x", 0)], 2),
        ([(1, 7, "2:x", 0)], None),  # a minority
        ([(1, 7, "2:x", 0), (2, 7, "2:x", SILENT_MS_MAX)], None),  # it has stopped
        ([(1, 8, "1:y", 0), (2, 7, "2:x", 0), (3, 7, "2:x", 0)], None),  # an election has begun
        ([(1, 8, "0:y", 0), (2, 8, "0:y", 0), (3, 7, "2:x", 0)], 0),  # a command
    ],
)
def test_a_leader_is_accepted_by_a_majority(replies: list[tuple[int, int, str, int]], leader: int | None) -> None:
    voters = {
        voter: VoterStatus("c", voter, term, name, silent_ms, Entry()) for voter, term, name, silent_ms in replies
    }
    assert QuorumReport(STATE, voters, {}).leader == leader


def test_a_newer_process_reads_the_state_of_an_older_one() -> None:
    fields = json.loads(STATE.to_json())
    for name in VERBATIM_FIELDS:
        del fields[name]
    assert QuorumState.from_json(json.dumps(fields)) == STATE


def test_an_older_process_keeps_what_a_newer_one_has_stored() -> None:
    shard = Shard("d:1", ("d:1", "e:1"), {"d:1": "run"})
    before = add_fields(json.loads(replace(STATE, shards=(shard, shard)).with_event(1, "created").to_json()))
    state = QuorumState.from_json(json.dumps(before))
    state = state.with_event(2, "a new master").with_shard(0, replace(state.shards[0], master="e:1")).with_voter("f:1")
    after = json.loads(state.to_json())
    assert not [*lost_fields(before, after)]
    assert after["events"] == [[1, "created", VALUE], [2, "a new master"]]
