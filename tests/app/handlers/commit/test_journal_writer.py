"""Owners of a partition write journals while they read, fail and finish records. The referee is plain sets."""

import random
from types import SimpleNamespace

import pytest

from redbroker.app.handlers.commit import journal_writer
from redbroker.app.handlers.commit.inherited_note import InheritedNote
from redbroker.app.handlers.commit.journal_writer import JournalWriter
from redbroker.app.handlers.commit.own_note import OwnNote
from redbroker.app.handlers.order.backlog import Backlog
from redbroker.app.handlers.order.item import Item
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.consumer.commit_reach import measure_reach
from redbroker.client.types import ConsumerRecord
from redbroker.engine.groups.offsets import Committed
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.done_records import DoneRecords, format_done, name_type
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.used_attempts import UsedAttempts
from tests.support.reading import FIRST

pytestmark = pytest.mark.slow

END = 400
State = tuple[set[int], dict[int, UsedAttempts]]
"""The offsets that are done, and the attempts of the others."""


class Journals:
    """Journals in memory. During an append, records finish. Some appends fail, before or after they are stored."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.entries: dict[str, list[bytes]] = {}
        self.meanwhile = lambda: None

    async def append(self, _group, _partition, name: str, index: int, entry: bytes) -> bool:
        self.meanwhile()
        outcome = self.dice.choices(["stored", "lost", "unconfirmed"], [10, 1, 1])[0]
        if outcome != "lost":
            assert len(self.entries.setdefault(name, [])) == index
            self.entries[name].append(entry)
        if outcome != "stored":
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "away")
        return True

    async def load(self, _group, _partition, name: str, count: int) -> list[bytes]:
        return self.entries[name][:count]


async def own_partition(journals: Journals, commit: Committed, committed_state: State) -> tuple[Committed, State]:
    """Work as one owner, and check each note. Return the last commit, and what it says."""
    dice = journals.dice
    backlog = Backlog(0, is_parallel=False)
    commits = SimpleNamespace(get_leader_epoch=lambda _: -1)
    inherited = InheritedNote("g", FIRST, commit, commits=commits, journals=journals, skipped_events=None)
    writer = JournalWriter(journals, "g", FIRST, backlog)
    done = set(committed_state[0])
    attempts = dict(committed_state[1])
    running: list[Item] = []
    own_end = 0

    def finish_some() -> None:
        for item in dice.sample(running, min(len(running), dice.randrange(8))):
            running.remove(item)
            backlog.finish([item])
            done.add(item.offset)
            attempts.pop(item.offset, None)
        for item in dice.sample(running, min(len(running), dice.randrange(4))):
            attempts[item.offset] = UsedAttempts(dice.randrange(1, 200), dice.randrange(2**31), dice.choice("AB"))
            backlog.note_attempts(item.offset, attempts[item.offset])

    journals.meanwhile = finish_some
    for _ in range(dice.randrange(1, 25)):
        first = backlog.read_end
        for offset in range(first, min(END, first + dice.randrange(1, 40))):
            record = ConsumerRecord("orders", 0, offset, 0, None, None)
            if await inherited.contains(record):
                backlog.pass_over(offset + 1)
            else:
                running.append(Item(offset, None, record))
                backlog.add(running[-1], offset + 1)
                backlog.is_after_failure = True
                if offset in attempts:
                    backlog.note_attempts(offset, inherited.done.attempts[offset])
        finish_some()
        note = OwnNote(backlog, inherited, leader_epoch=-1, first_skips={}, earlier_end=own_end)
        own_end = note.own_end
        noted_done = set(done)
        noted_attempts = dict(attempts)
        try:
            pointer = await writer.write(note)
        except KafkaError:
            continue
        reach = measure_reach(0, pointer.format(0))
        assert reach.done_count == len(noted_done)
        assert not reach.is_behind(measure_reach(0, commit.metadata))
        commit = Committed(0, -1, pointer.format(0))
        committed_state = (noted_done, noted_attempts)
        assert parse_pointer(0, commit.metadata) == pointer
        stored = GroupPosition.parse(0, commit.metadata, journals.entries[pointer.name])
        assert {offset for offset in range(END) if stored.is_done(offset, None)} == noted_done
        assert stored.done.attempts == noted_attempts
        assert all(writer.contains(offset, None) == (offset in noted_done) for offset in range(backlog.read_end))
        open_offsets = set(range(pointer.end)) - noted_done
        assert (pointer.first_open, pointer.open_count) == (min(open_offsets, default=pointer.end), len(open_offsets))
    return commit, committed_state


@pytest.mark.parametrize("seed", range(30))
async def test_each_commit_has_exactly_the_done_records_and_attempts(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_writer, "CHANGE_BYTES_MIN", 1_000)
    journals = Journals(random.Random(seed))
    commit = Committed(0)
    state: State = (set(), {})
    for _ in range(5):
        commit, state = await own_partition(journals, commit, state)


async def test_a_note_ends_no_earlier_than_the_inherited_one_whose_skipped_event_is_open_again() -> None:
    async def read_type_name(_record: ConsumerRecord) -> str:
        return "Refund"

    done = DoneRecords(2, -1, open_ranges=[(0, 1)], open_names={}, open_types={name_type("Refund"): 1})
    inherited = InheritedNote(
        "g",
        FIRST,
        Committed(0, -1, format_done(0, done.pack())),
        commits=SimpleNamespace(get_leader_epoch=lambda _: -1),
        journals=None,
        skipped_events=SimpleNamespace(read_type_name=read_type_name),
    )
    backlog = Backlog(0, is_parallel=False)
    for offset in range(2):
        record = ConsumerRecord("orders", 0, offset, 0, None, None)
        assert not await inherited.contains(record)
        backlog.add(Item(offset, None, record), offset + 1)
    note = OwnNote(backlog, inherited, leader_epoch=-1, first_skips={}, earlier_end=0).describe()
    assert (note.end, list(note.open_ranges)) == (2, [(0, 2)])
