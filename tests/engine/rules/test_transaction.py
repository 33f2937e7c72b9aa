"""The rules of one transactional id: each request in each state, as Apache Kafka answers it."""

import itertools
from dataclasses import replace
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.rules.transaction import (
    COMMITTED_MAX,
    COMPLETE_ABORT,
    COMPLETE_COMMIT,
    EMPTY,
    EPOCH_MAX,
    FENCED,
    GROUPS_MAX,
    NOT_ADDED,
    ONGOING,
    OTHER_NUMBER,
    PREPARE_ABORT,
    PREPARE_COMMIT,
    TOO_MANY_GROUPS,
    UNFINISHED,
    UNKNOWN_ID,
    WRONG_STATE,
    Abort,
    Add,
    Complete,
    End,
    Event,
    Finish,
    InitProducer,
    Transaction,
    abort_lost,
    is_lost,
    step,
)
from tests.kafka_clients.transactions.answers import DIFFERENT, KAFKA, RETRIED
from tests.support.later_version import LaterVersion

NOW_MS = 1_800_000_000_000
ONE = frozenset({("a" * 32, 0)})
TWO = frozenset({("a" * 32, 0), ("b" * 32, 3)})


class Id:
    """One transactional id. It completes each transaction at once, as workers usually do."""

    def __init__(self, *, bumps: bool = True, epoch: int = 0) -> None:
        self.bumps = bumps
        self.ids = itertools.count(2)
        self.value: Transaction | None = Transaction(ProducerEpoch(1, epoch), 60_000)
        self.later = LaterVersion()

    @property
    def now(self) -> Transaction:
        assert self.value is not None
        return self.value

    def apply(self, event: Event) -> Any:
        """Apply an event, and return its response."""
        while True:
            before = self.value
            self.value, response = step(self.value, event, NOW_MS)
            if self.now.is_ending:
                self.value = step(self.now, Complete(self.now.number), NOW_MS).transaction
            if self.value is not before:
                self.value = self.later.follow(self.value, Transaction.from_json)
            if response is not UNFINISHED:
                return response

    def init(self, known: ProducerEpoch | None = None, timeout_ms: int = 60_000) -> Any:
        return self.apply(InitProducer(timeout_ms, next(self.ids), known))

    def add(self, **fields: Any) -> Any:
        return self.apply(Add(self.now.producer, **({"partitions": ONE} | fields)))

    def end(self, producer: ProducerEpoch | None = None, *, commit: bool = True, number: int | None = None) -> Any:
        return self.apply(End(producer or self.now.producer, commit, self.bumps, next(self.ids), number))

    def time_out(self) -> Any:
        return self.apply(Abort(self.now.number, next(self.ids)))


# --- the answers of Apache Kafka ------------------------------------------------------------------------------


def in_state(state: str, *, bumps: bool) -> tuple[Id, ProducerEpoch]:
    """An id in a state of `tests/kafka_clients/transactions`, and the producer that the client has then."""
    found = Id(bumps=bumps)
    for _ in range(3):
        found.init()
    if state == "resumed":
        found.init(found.now.producer)
    producer = found.now.producer
    if state not in ("Empty", "resumed"):
        found.add()
    if state in ("committed", "aborted"):
        producer = found.end(commit=state == "committed")
    elif state == "timed out":
        assert found.time_out()
    elif state == "fenced":
        found.init()
    return found, producer


def cells(scene: str) -> list[Any]:
    """The cells of a scene with the answers that are expected of RedBroker."""
    answers = (KAFKA[scene] | DIFFERENT.get(scene, {})).items()
    return [pytest.param(scene, cell, answer, id=f"{scene}: {cell}") for cell, answer in answers if " id" not in cell]


@pytest.mark.parametrize(
    ("scene", "cell", "expected"),
    [
        *cells("EndTxn v4"),
        *cells("EndTxn v5"),
        *cells("InitProducerId v5"),
        *cells("InitProducerId v5 after EndTxn v5"),
    ],
)
def test_answers_are_those_of_kafka(scene: str, cell: str, expected: str) -> None:
    state, *result, epoch = cell.split(", ")
    found, producer = in_state(state, bumps=scene.endswith("v5") and scene != "InitProducerId v5")
    sent = producer._replace(epoch=producer.epoch + int(epoch.removeprefix("epoch ")))
    response = found.end(sent, commit=result == ["commit"]) if result else found.init(sent)
    answer = response.code.name if isinstance(response, KafkaError) else "NONE"
    if answer == "NONE" and scene != "EndTxn v4":
        answer += f", epoch {response.epoch - producer.epoch:+}"
    after = f"{found.now.state}, epoch {found.now.producer.epoch - producer.epoch:+}"
    assert f"{answer}; then {after}" == expected.replace(RETRIED, "")


# --- what the answers do not show -----------------------------------------------------------------------------


def test_unknown_id_can_only_be_initialized() -> None:
    producer = ProducerEpoch(1, 0)
    for event in (Add(producer), End(producer, commit=True, bumps=True, new_id=2)):
        assert step(None, event, 0) == (None, UNKNOWN_ID)
    assert [step(None, event, 0).response for event in (Abort(1, 2), Complete(1), Finish())] == [False, None, None]
    created, response = step(None, InitProducer(1000, 7, ProducerEpoch(5, 5)), 0)
    assert response == ProducerEpoch(7, 0)
    assert created == Transaction(response, 1000)


@pytest.mark.parametrize("later", [ProducerEpoch(1, 9), ProducerEpoch(5, 0)], ids=["epoch", "id"])
@pytest.mark.parametrize("is_open", [False, True])
def test_producer_of_the_sdk_continues_after_a_backup_was_restored(is_open: bool, later: ProducerEpoch) -> None:
    restored = Id(epoch=3)
    if is_open:
        restored.add()
    init = InitProducer(1000, 7, later, outlives_restore=True)
    assert restored.apply(replace(init, outlives_restore=False)).code is ErrorCode.PRODUCER_FENCED
    assert restored.apply(init) == restored.apply(init) == ProducerEpoch(7, 0), "the same, if it is repeated"
    assert restored.apply(replace(init, claimed=ProducerEpoch(1, 8))).code is ErrorCode.PRODUCER_FENCED


def test_transaction_begins_with_its_first_partition_or_group() -> None:
    one = Id()
    assert one.add(new=False) == NOT_ADDED
    assert one.now.deadline_ms is None
    number = one.add(groups=frozenset({"g"}))
    assert (number, one.now.state, one.now.deadline_ms) == (NOW_MS, ONGOING, NOW_MS + 60_000)
    before = one.now
    assert one.add() == number
    assert one.now is before
    assert one.add(partitions=TWO, new=False) == NOT_ADDED
    assert one.add(partitions=TWO) == number
    assert one.add(partitions=TWO, groups=frozenset({"g"}), new=False) == number
    assert one.add(groups=frozenset({"h"}), new=False) == NOT_ADDED


def test_number_of_groups_is_limited() -> None:
    one = Id()
    assert one.add(groups=frozenset(map(str, range(GROUPS_MAX)))) == NOW_MS
    before = one.now
    assert one.add(groups=frozenset({"one more"})) == TOO_MANY_GROUPS
    assert one.now is before


def test_numbers_grow_if_the_clock_does_not() -> None:
    one = Id()
    numbers = []
    for _ in range(3):
        numbers.append(one.add())
        one.end()
    assert numbers == [NOW_MS, NOW_MS + 1, NOW_MS + 2]
    one.add()
    assert one.now.partitions == ONE


@pytest.mark.parametrize("commit", [True, False])
def test_nothing_else_happens_until_all_markers_are_stored(commit: bool) -> None:
    one = Id(bumps=False)
    number = one.add(partitions=TWO)
    end = End(one.now.producer, commit, bumps=False, new_id=2)
    ending, response = step(one.now, end, NOW_MS)
    assert ending is not None
    assert response == one.now.producer
    assert (ending.state, ending.partitions) == (PREPARE_COMMIT if commit else PREPARE_ABORT, TWO)
    for event in (end, Add(ending.producer), InitProducer(1000, 3), InitProducer(1000, 3, ending.producer), Finish()):
        assert step(ending, event, NOW_MS) == (ending, UNFINISHED)
    assert step(ending, Abort(number, 4), NOW_MS) == (ending, False)
    assert step(ending, Complete(number - 1), NOW_MS) == (ending, None)
    complete, _ = step(ending, Complete(number), NOW_MS)
    assert complete is not None
    assert (complete.commits, complete.is_ending, complete.partitions) == (commit, False, frozenset())
    assert step(complete, Complete(number), NOW_MS) == (complete, None)


def test_late_end_does_not_end_a_later_transaction() -> None:
    """The epoch cannot show this in the first protocol (KAFKA-17754)."""
    one = Id(bumps=False)
    first = one.add()
    one.end(number=first)
    second = one.add()
    assert one.end(number=first) == OTHER_NUMBER
    assert one.now.state == ONGOING
    assert one.end(number=second) == one.now.producer


def test_time_out_aborts_only_its_own_transaction() -> None:
    one = Id()
    late = Abort(one.add(), 9)
    one.end()
    one.add()
    assert one.apply(late) is False
    assert one.now.state == ONGOING
    client = one.now.producer
    assert one.time_out() is True
    assert one.now.state == COMPLETE_ABORT
    assert one.apply(Add(client, ONE)) == FENCED
    assert one.end(client) == FENCED
    assert one.end(client, commit=False) == one.now.producer  # it may continue


@pytest.mark.parametrize("epoch", [EPOCH_MAX - 1, EPOCH_MAX])
def test_each_change_of_the_last_epochs_can_be_repeated(epoch: int) -> None:
    """After the last epoch, the producer gets a new id (KIP-360). Markers still have the old one."""
    after = ProducerEpoch(1, EPOCH_MAX) if epoch < EPOCH_MAX else ProducerEpoch(2, 0)
    old = ProducerEpoch(1, epoch)

    ended = Id(epoch=epoch)
    ended.add()
    assert [ended.end(old), ended.end(old)] == [after, after]
    assert ended.now.marker == ProducerEpoch(1, epoch + 1)

    aborted = Id(epoch=epoch)
    assert [aborted.end(old, commit=False), aborted.end(old, commit=False)] == [after, after]

    for begins in (False, True):
        resumed = Id(epoch=epoch)
        if begins:
            resumed.add()
        assert [resumed.init(old), resumed.init(old)] == [after, after]
        assert resumed.now.state == EMPTY

    old_protocol = Id(bumps=False, epoch=epoch)
    old_protocol.add()
    assert old_protocol.end() == old
    assert old_protocol.end(commit=False) == WRONG_STATE


def test_coordinator_remembers_its_last_commits() -> None:
    one = Id()
    numbers = []
    for commit in [True, False] * COMMITTED_MAX:
        number = one.add()
        one.end(commit=commit)
        numbers += [number] * commit
    one.end(commit=False)  # nothing
    assert one.now.committed == tuple(reversed(numbers))


def test_stored_value_has_everything() -> None:
    one = Id()
    for value in (one.now, one.add(partitions=TWO, groups=frozenset({"g"})) and one.now, one.end() and one.now):
        assert Transaction.from_json(value.to_json()) == value


def test_a_fenced_producer_stays_fenced_after_a_new_id_from_a_worker_whose_clock_is_behind() -> None:
    """Its epoch must not look like one that Redis has lost."""
    now = Id(epoch=EPOCH_MAX)
    fenced = now.now.producer
    now.apply(InitProducer(1000, 0))
    assert now.now.producer > fenced
    now.init()
    assert now.apply(InitProducer(1000, 0, fenced, outlives_restore=True)).code is ErrorCode.PRODUCER_FENCED


def test_a_state_of_a_later_version_stays_until_such_a_version_ends_it() -> None:
    prepared = Transaction(ProducerEpoch(1, 0), 60_000, "Prepared", number=7)
    assert prepared.is_open, "consumers wait for it"
    for event in (InitProducer(60_000, 2), Add(prepared.producer, ONE), Abort(7, 2), Complete(7), Finish()):
        after, response = step(prepared, event, NOW_MS)
        assert after is prepared
        assert response.code is ErrorCode.COORDINATOR_NOT_AVAILABLE, "the client tries again until this is updated"


def test_another_producer_id_cannot_change_a_transaction() -> None:
    ongoing = Transaction(ProducerEpoch(1, 0), 60_000, ONGOING, number=7, partitions=ONE)
    other = ProducerEpoch(2, 0)
    ends = [End(other, commit=True, bumps=bumps, new_id=3) for bumps in (False, True)]
    for event in (Add(other, ONE), *ends):
        assert step(ongoing, event, NOW_MS) == (ongoing, UNKNOWN_ID)


def test_a_late_repetition_does_not_affect_the_next_transaction() -> None:
    one = Id()
    previous = one.now.producer
    one.add()
    one.end()
    number = one.add()
    ongoing = one.now
    assert [one.init(previous), one.end(previous), one.end(previous, commit=False)] == [FENCED] * 3
    assert one.apply(Finish()) is one.apply(Complete(number)) is None
    assert one.now is ongoing


def test_a_repeated_commit_waits_for_the_markers() -> None:
    one = Id()
    one.add()
    end = End(one.now.producer, commit=True, bumps=True, new_id=2)
    ending, _ = step(one.now, end, NOW_MS)
    assert step(ending, end, NOW_MS) == (ending, UNFINISHED)


def test_the_age_of_a_transaction_counts_from_its_first_partition() -> None:
    one = Id()
    assert one.now.open_ms(NOW_MS) == 0
    one.add()
    larger, _ = step(one.now, Add(one.now.producer, TWO), NOW_MS + 3)
    assert larger is not None
    assert [larger.open_ms(NOW_MS + 5), larger.open_ms(NOW_MS - 5)] == [5, 0]


def test_only_an_ongoing_transaction_that_is_newer_than_the_stored_one_is_lost() -> None:
    known = Transaction(ProducerEpoch(1, 0), 60_000, ONGOING, number=7)
    assert [is_lost(known, known._replace(number=number)) for number in (6, 7, 8)] == [True, False, False]
    assert is_lost(known, None)
    assert not is_lost(known._replace(state=PREPARE_COMMIT), None)
    assert not is_lost(known, known._replace(state="Later", number=0))


@pytest.mark.slow
def test_the_abort_of_a_lost_transaction_replaces_only_an_ended_one_of_its_epoch() -> None:
    lost = Transaction(ProducerEpoch(1, 0), 60_000, ONGOING, number=7, partitions=TWO, committed=(6, 5))
    stored = Transaction(lost.producer, 60_000, COMPLETE_COMMIT, number=5, committed=(5,))
    for kept in (None, stored._replace(state=PREPARE_COMMIT), stored._replace(producer=ProducerEpoch(1, 1))):
        assert abort_lost(lost, kept, new_id=2) is None
    aborted = abort_lost(lost, stored, new_id=2)
    assert aborted is not None
    assert (aborted.state, aborted.number, aborted.partitions, aborted.committed) == (PREPARE_ABORT, 7, TWO, (5,))
    assert step(aborted, Add(lost.producer, ONE), NOW_MS).response == FENCED
