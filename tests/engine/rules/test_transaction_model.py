"""Runs every order of events of one transactional id with two workers, and checks what consumers could read.

The rules of the coordinator are the real ones. Around them is a model of the rest: Redis stores the transaction and can
fail over, workers have old copies of it, and a partition accepts batches and markers as append.lua does.

Faults: the client does not wait for a response and sends its request again, while the first one is still under way. A
failover loses what not all copies have. A transaction is open for too long. Another client uses the transactional id.
Commands for a partition can arrive at any later time, and again.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.rules import transaction as machine
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.rules.transaction import (
    EPOCH_MAX,
    ONGOING,
    OTHER_NUMBER,
    UNFINISHED,
    Abort,
    Add,
    Complete,
    End,
    InitProducer,
    Transaction,
)
from tests.support.repetitions import in_long

PARTITIONS = (0, 1)


@cache
def step(now: Transaction | None, event: Any) -> machine.Step:
    return machine.step(now, event, 0)


class Stored(Transaction):
    """A transaction that computes its hash only once. Changed copies have the same type."""

    def __hash__(self) -> int:
        if "hash" not in self.__dict__:
            self.__dict__["hash"] = hash((self.number, self.state, self.producer, self.partitions))
        return int(self.__dict__["hash"])


class Batch(NamedTuple):
    """The only batch of one transaction of the client in a partition."""

    producer: ProducerEpoch
    transaction: int
    partition: int


class Marker(NamedTuple):
    """The end of a transaction in a partition."""

    partition: int
    number: int
    commits: bool


class Partition(NamedTuple):
    """What append.lua stores. `log` has the batches, and for each marker whether it commits."""

    number: int = 0
    open: bool = False
    log: tuple[Batch | bool, ...] = ()

    def has_ended(self, number: int) -> bool:
        return number < self.number or (number == self.number and not self.open)

    def write(self, batch: Batch, number: int) -> Partition | None:
        """The partition with a batch, or None if it is rejected."""
        if self.has_ended(number):
            return None
        assert not self.open or number == self.number, "an older transaction has no marker"
        stored = [each for each in self.log if isinstance(each, Batch)]
        if stored and stored[-1].producer.id == batch.producer.id and stored[-1].producer > batch.producer:
            return None
        return self if batch in stored else Partition(number, True, (*self.log, batch))

    def mark(self, marker: Marker) -> Partition:
        """The partition with a marker, unless it has it already."""
        if self.has_ended(marker.number):
            return self
        assert not self.open or marker.number == self.number, "an older transaction has no marker"
        return Partition(marker.number, False, (*self.log, marker.commits) if self.open else self.log)


class Request(NamedTuple):
    """A request under way. `copy` grows when the client sends it again; -1: another client."""

    copy: int
    event: Any


class Worker(NamedTuple):
    """What a worker knows of the transactional id. `stored` is what Redis has of it: `known` can be ahead.

    `waiting`: the request whose change Redis has, but perhaps not all copies, and its response.
    """

    stored: Transaction | None = None
    known: Transaction | None = None
    waiting: tuple[Request, Any] | None = None


class Client(NamedTuple):
    """A producer that sends one request after the other.

    `outcomes` are those that it wants, `ended` those that it knows. `number` is the transaction that its connection
    knows. `request` is None after its end.
    """

    protocol: int
    outcomes: tuple[bool, ...]
    producer: ProducerEpoch
    request: Request | None = None
    number: int = 0
    ended: tuple[bool, ...] = ()

    def next(self, response: Any) -> Client:
        """The client after a response to its request."""
        assert self.request is not None
        event = self.request.event
        if isinstance(response, KafkaError):
            return self._replace(request=None) if isinstance(event, End) or self.protocol == 1 else self.end(abort=True)
        if isinstance(event, End):
            after = self._replace(producer=response, ended=(*self.ended, event.commit))
            return after.write(0) if len(after.ended) < len(self.outcomes) else after._replace(request=None)
        if isinstance(event, Add):
            [(_, partition)] = event.partitions
            return self._replace(number=response).send(Batch(self.producer, len(self.ended), partition))
        return self.end() if event.partition else self.write(1)

    def write(self, partition: int) -> Client:
        """Send the first request for a partition."""
        if self.protocol == 1:
            return self.send(Add(self.producer, frozenset({("t", partition)})))
        return self.send(Batch(self.producer, len(self.ended), partition))

    def end(self, *, abort: bool = False) -> Client:
        """Send EndTxn."""
        commit = self.outcomes[len(self.ended)] and not abort
        number = self.number if self.protocol == 1 else None
        return self.send(End(self.producer, commit, self.protocol == 2, self.producer.id + 1, number))

    def send(self, event: Any) -> Client:
        return self._replace(request=Request(0 if self.request is None else self.request.copy + 1, event))


class World(NamedTuple):
    """Everything. `copied` is what all copies have of `stored`: one change less, or the same."""

    client: Client
    stored: Transaction
    copied: Transaction
    faults: int
    requests: frozenset[Request]
    workers: tuple[Worker, ...] = (Worker(), Worker())
    partitions: tuple[Partition, ...] = (Partition(), Partition())
    writes: frozenset[tuple[Batch, int, int]] = frozenset()  # with the number, and the copy of the request
    markers: frozenset[Marker] = frozenset()

    def next(self) -> Iterator[World]:
        """Every world that can follow."""
        for place, worker in enumerate(self.workers):
            if worker.waiting is not None:
                copied = self.stored if self.stored == worker.stored else self.copied
                yield from self._replace(copied=copied)._respond(place, worker, *worker.waiting)
                continue
            for request in self.requests:
                yield from self._replace(requests=self.requests - {request})._apply(place, request)
            known = worker.known
            if known is not None and known.is_ending and all(self._is_marked(known, each) for each in PARTITIONS):
                complete = step(known, Complete(known.number)).transaction
                yield self._with(place, worker._replace(known=complete))
        for batch, number, copy in self.writes:
            partition = self.partitions[batch.partition].write(batch, number)
            if partition is not None:
                yield self._changed(batch.partition, partition)._receive(Request(copy, batch), None)
        for marker in self.markers:
            yield self._changed(marker.partition, self.partitions[marker.partition].mark(marker))
        if self.faults:
            yield from self._replace(faults=self.faults - 1)._fail()

    def _fail(self) -> Iterator[World]:
        request = self.client.request
        if request is not None:  # on another connection, which knows no transaction
            event = replace(request.event, number=0) if isinstance(request.event, End) else request.event
            event = event if self.client.protocol == 1 else request.event
            yield self._send(self.client.send(event))
        if self.stored != self.copied:
            workers = tuple(Worker() if each.waiting else each for each in self.workers)
            yield self._replace(stored=self.copied, workers=workers)
        if self.stored.state == ONGOING:
            overdue = Request(-1, Abort(self.stored.number, self.stored.producer.id + 1))
            yield self._replace(requests=self.requests | {overdue})
        yield self._replace(requests=self.requests | {Request(-1, InitProducer(1000, self.stored.producer.id + 1))})

    def _is_marked(self, ending: Transaction, partition: int) -> bool:
        return ("t", partition) not in ending.partitions or self.partitions[partition].has_ended(ending.number)

    def _apply(self, place: int, request: Request) -> Iterator[World]:
        """A worker applies a request. If its copy is old, it first reads the transaction."""
        worker = self.workers[place]
        event = request.event
        if isinstance(event, Batch):
            known = worker.known
            topic = ("t", event.partition)
            if known and known.state == ONGOING and known.producer == event.producer and topic in known.partitions:
                yield self._replace(writes=self.writes | {(event, known.number, request.copy)})
            event = Add(event.producer, frozenset({topic}), new=self.client.protocol == 2)
        known = worker.known if worker.stored == self.stored else self.stored
        after, response = step(known, event)
        if after is known:
            world = self._replace(copied=self.stored)
            yield from world._respond(place, Worker(self.stored, known), request, response)
        else:
            world = self._replace(copied=self.stored, stored=after)
            yield world._with(place, Worker(after, after, (request, response)))

    def _respond(self, place: int, worker: Worker, request: Request, response: Any) -> Iterator[World]:
        """All copies have what the response depends on."""
        world = self._with(place, worker._replace(waiting=None))
        known = worker.known
        if known is not None and known.is_ending:
            markers = {Marker(partition, known.number, known.commits) for _, partition in known.partitions}
            world = world._replace(markers=self.markers | markers)
        if response is UNFINISHED:
            yield world._replace(requests=self.requests | {request})
        elif isinstance(request.event, Batch) and isinstance(response, int):
            yield world._replace(writes=self.writes | {(request.event, response, request.copy)})
        else:
            yield world._receive(request, response)

    def _receive(self, request: Request, response: Any) -> World:
        """The client receives a response, if it still waits for it."""
        if request != self.client.request:
            return self
        if response == OTHER_NUMBER:  # now the connection knows the open transaction
            return self._send(self.client.send(replace(request.event, number=self.stored.number)))
        return self._send(self.client.next(response))

    def _send(self, client: Client) -> World:
        return self._replace(client=client, requests=self.requests | ({client.request} - {None}))

    def _with(self, place: int, worker: Worker) -> World:
        other = self.workers[1 - place]  # their order does not matter, so there is only one
        return self._replace(workers=(worker, other) if hash(worker) < hash(other) else (other, worker))

    def _changed(self, place: int, partition: Partition) -> World:
        return self._replace(partitions=(*self.partitions[:place], partition, *self.partitions[place + 1 :]))


def check(world: World) -> None:
    """Each transaction has one outcome in all partitions, and it is the one that the client knows.

    Only the last transaction can be open in a partition, and only until it is complete.
    """
    numbers = {each.number for each in world.partitions if each.open}
    active = world.stored.is_ending or world.stored.state == ONGOING
    assert numbers <= ({world.stored.number} if active else set()), "a transaction stays open in a partition"
    outcomes: dict[int, bool] = {}
    written = set()
    for partition in world.partitions:
        pending: set[int] = set()
        for each in partition.log:
            if isinstance(each, Batch):
                pending.add(each.transaction)
                written.add((each.transaction, each.partition))
            else:
                assert len(pending) == 1, "a marker ends the batches of several transactions"
                assert outcomes.setdefault(pending.pop(), each) == each, "a transaction has two outcomes"
    for transaction, commits in enumerate(world.client.ended):
        assert outcomes.get(transaction, commits) == commits, "the outcome is not the one that the client knows"
        assert not commits or written >= {(transaction, each) for each in PARTITIONS}, "committed batches are missing"


def explore(start: World) -> int:
    """Check every world that can follow. Returns their number."""
    seen = {start}
    due = [start]
    while due:
        for after in due.pop().next():
            if after not in seen:
                seen.add(after)
                check(after)
                due.append(after)
    return len(seen)


def begin(protocol: int, outcomes: tuple[bool, ...], faults: int, epoch: int = 0) -> World:
    stored = Stored(ProducerEpoch(1, epoch), 1000)
    client = Client(protocol, outcomes, stored.producer).write(0)
    assert client.request is not None
    return World(client, stored, stored, faults, frozenset({client.request}))


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize(("outcomes", "faults"), [((True, False), 1), *in_long(((True,), 2))])
def test_every_transaction_has_one_outcome(protocol: int, outcomes: tuple[bool, ...], faults: int) -> None:
    assert explore(begin(protocol, outcomes, faults)) > 1000


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [1, 2])
def test_producer_gets_a_new_id_after_the_last_epoch(protocol: int) -> None:
    assert explore(begin(protocol, (False, True), 1, EPOCH_MAX)) > 1000
