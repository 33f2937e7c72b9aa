"""Random requests of three producers, to compare what two servers answer.

The producers a and b have the same transactional id, so they fence each other. They often use old epochs, and
partitions that they have not added. c has another id, but writes to the same partitions.
"""

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.kafka_clients.transactions.producer import PASSING, create_topic, error_name, until, wait_for_coordinators
from tests.support.requests import error_codes
from tests.support.wire_client import WireClient

Request = tuple[str, str, Any]
"""The name of a method of `Session`, a producer, and an argument."""
PRODUCERS = {"a": "shared", "b": "shared", "c": "own"}
"""The transactional ids."""
OLD = (9, 4, 4)
NEW = (12, 5, 5)
"""Versions of Produce, TxnOffsetCommit and EndTxn."""


def requests(random: Random) -> list[Request]:
    """Return a list of requests in old or new versions."""
    produce, commit_offsets, end = random.choice((OLD, NEW))
    found: list[Request] = [("init", name, False) for name in PRODUCERS]
    for _ in range(random.randint(10, 50)):
        choices: dict[str, tuple[int, Any]] = {
            "init": (8, random.random() < 0.5),
            "add": (10, random.randrange(2)),
            "write": (30, (produce, random.randrange(2))),
            "end": (20, (end, random.random() < 0.6)),
            "end_again": (4, None),
            "add_group": (4, None),
            "commit_offset": (8, commit_offsets),
            "commit_plainly": (3, None),
            "read": (6, None),
        }
        [name] = random.choices(list(choices), [weight for weight, _ in choices.values()])
        found.append((name, random.choice("aaabcc"), choices[name][1]))
    return [*found, ("end", "a", (end, True)), ("end", "c", (end, True)), ("read", "a", None)]


class Session:
    """The producers at one server. All names contain `run`."""

    def __init__(self, client: WireClient, run: str) -> None:
        self.client = client
        self.ask = client.ask
        self.run = run
        self.topic = f"topic-{run}"
        self.group = f"group-{run}"
        self.known: dict[str, tuple[int, int]] = {}  # by producer: its id and epoch
        self.newest: dict[str, tuple[int, int]] = {}  # by transactional id
        self.sequences: dict[tuple[str, int], int] = {}
        self.ended: dict[str, dict[str, Any]] = {}
        self.ids: dict[int, int] = {}
        self.value = 0

    async def start(self) -> None:
        """Create the topic."""
        await wait_for_coordinators(self.client)
        await create_topic(self.client, self.topic, 2)

    def fenced(self, name: str) -> bool:
        """Whether another producer has the transactional id now."""
        return self.known.get(name) != self.newest.get(PRODUCERS[name])

    async def send(self, request: Request) -> str:
        """Send a request until its error does not pass by itself. Return its answer, and the state after it."""
        method, name, argument = request
        answer = await getattr(self, method)(name, argument)
        states = []
        for transactional_id in sorted(set(PRODUCERS.values())):
            state = await self._settled(transactional_id)
            self.newest[transactional_id] = (state.producer_id, state.producer_epoch)
            states.append(f"{state.transaction_state} {self._id(state.producer_id)} {state.producer_epoch}")
        return f"{answer}; {', '.join(states)}"

    def _id(self, producer_id: int) -> int:
        """Return the number of a producer id at this server."""
        return self.ids.setdefault(producer_id, len(self.ids)) if producer_id >= 0 else -1

    def _named(self, name: str) -> dict[str, Any]:
        producer_id, epoch = self.known[name]
        transactional_id = f"{PRODUCERS[name]}-{self.run}"
        return {"transactional_id": transactional_id, "producer_id": producer_id, "producer_epoch": epoch}

    async def _settled(self, transactional_id: str) -> Any:
        async def ask() -> Any:
            named = f"{transactional_id}-{self.run}"
            described = await self.ask("DescribeTransactions", 0, transactional_ids=[named])
            return not described.transaction_states[0].transaction_state.startswith("Prepare") and described

        return (await until(ask)).transaction_states[0]

    async def _final(self, ask: Callable[[], Awaitable[Any]]) -> Any:
        async def again() -> Any:
            response = await ask()
            return not PASSING & set(error_codes(response)) and response

        return await until(again)

    def _learned(self, name: str, response: Any) -> str:
        """Use the producer id and epoch of a response."""
        found = (response.producer_id, response.producer_epoch)
        if found[0] >= 0 and self.known.get(name) != found:
            self.known[name] = found
            self.sequences = {key: value for key, value in self.sequences.items() if key[0] != name}
        return f"{error_name(response.error_code)} {self._id(found[0])} {found[1]}"

    async def init(self, name: str, resume: bool) -> str:
        """InitProducerId, with the present id and epoch if `resume`."""
        known = self._named(name) if resume else {"transactional_id": f"{PRODUCERS[name]}-{self.run}"}
        response = await self._final(lambda: self.ask("InitProducerId", 5, transaction_timeout_ms=60_000, **known))
        return self._learned(name, response)

    async def add(self, name: str, partition: int) -> str:
        """AddPartitionsToTxn."""
        fields = {f"v3_and_below_{field}": value for field, value in self._named(name).items()}
        fields["v3_and_below_topics"] = [{"name": self.topic, "partitions": [partition]}]
        return errors(await self._final(lambda: self.ask("AddPartitionsToTxn", 3, **fields)))

    async def write(self, name: str, argument: tuple[int, int]) -> str:
        """Produce."""
        version, partition = argument
        named = self._named(name)
        sequence = self.sequences.get((name, partition), 0)
        self.value += 1
        records = build_batch(
            [Record(0, int(time.time() * 1000), b"k", b"%d" % self.value)],
            transactional=True,
            base_sequence=sequence,
            producer_id=named["producer_id"],
            producer_epoch=named["producer_epoch"],
        )
        topic = {"name": self.topic, "partition_data": [{"index": partition, "records": records}]}
        fields = {"transactional_id": named["transactional_id"], "acks": -1, "timeout_ms": 10_000}
        response = await self._final(lambda: self.ask("Produce", version, topic_data=[topic], **fields))
        if not any(error_codes(response)):
            self.sequences[name, partition] = sequence + 1
        return errors(response)

    async def end(self, name: str, argument: tuple[int, bool]) -> str:
        """EndTxn."""
        version, committed = argument
        self.ended[name] = {"version": version, "committed": committed, **self._named(name)}
        return await self.end_again(name)

    async def end_again(self, name: str, _: None = None) -> str:
        """Repeat the last EndTxn, as a client without a response does."""
        if name not in self.ended:
            return ""
        response = await self._final(lambda: self.ask("EndTxn", **self.ended[name]))
        return self._learned(name, response)

    async def add_group(self, name: str, _: None) -> str:
        """AddOffsetsToTxn."""
        return errors(
            await self._final(lambda: self.ask("AddOffsetsToTxn", 4, group_id=self.group, **self._named(name)))
        )

    def _offset(self) -> list[Any]:
        self.value += 1
        partition = {"partition_index": 0, "committed_offset": self.value, "committed_metadata": ""}
        return [{"name": self.topic, "partitions": [partition]}]

    async def commit_offset(self, name: str, version: int) -> str:
        """TxnOffsetCommit."""
        fields = {"group_id": self.group, "topics": self._offset(), **self._named(name)}
        return errors(await self._final(lambda: self.ask("TxnOffsetCommit", version, **fields)))

    async def commit_plainly(self, name: str, _: None) -> str:
        """OffsetCommit. The last commit wins, and RedBroker compares milliseconds."""
        fields = {"generation_id_or_member_epoch": -1, "member_id": "", "topics": self._offset()}
        await asyncio.sleep(0.002)
        response = await self._final(lambda: self.ask("OffsetCommit", 8, group_id=self.group, **fields))
        await asyncio.sleep(0.002)
        return errors(response)

    async def read(self, name: str, _: None) -> str:
        """Return the committed records of both partitions, and the committed offset of the group."""
        topics = [{"name": self.topic, "partition_indexes": [0]}]
        found = [await self._records(partition) for partition in range(2)]
        for stable in (True, False):
            groups = [{"group_id": self.group, "topics": topics}]
            response = await self.ask("OffsetFetch", 8, groups=groups, require_stable=stable)
            found.append(f"{errors(response)} {response.groups[0].topics[0].partitions[0].committed_offset}")
        return ", ".join(found)

    async def _records(self, partition: int) -> str:
        """Read as consumers do: without the batches of aborted transactions."""
        offset = 0
        values = []
        while True:
            wanted = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
            topics = [{"topic": self.topic, "partitions": [wanted]}]
            fields = {"max_wait_ms": 0, "max_bytes": 1 << 20, "isolation_level": 1}
            response = await self._final(lambda: self.ask("Fetch", 12, topics=topics, **fields))  # noqa: B023
            part = response.responses[0].partitions[0]
            data = bytes(part.records or b"")
            if not data:
                waits = " …" if part.last_stable_offset < part.high_watermark else ""
                return f"[{' '.join(values)}{waits}]"
            begun = sorted((each.first_offset, each.producer_id) for each in part.aborted_transactions)
            aborted = set()
            while data:
                header = read_header(data)
                offset = header.base_offset + header.last_offset_delta + 1
                while begun and begun[0][0] < offset:
                    aborted.add(begun.pop(0)[1])
                if header.control:
                    aborted.discard(header.producer_id)
                elif header.producer_id not in aborted:
                    values += [(each.value or b"").decode() for each in iter_records(data[: header.nbytes])]
                data = data[header.nbytes :]


def errors(response: Any) -> str:
    """Return the errors in a response.

    Kafka may confuse two of them: its partitions ask the coordinator for several requests together.
    """
    names = [error_name(code) for code in error_codes(response)]
    return " ".join(names).replace("TRANSACTION_ABORTABLE", "INVALID_TXN_STATE") or "NONE"


async def compare(servers: tuple[WireClient, WireClient], seed: int) -> list[str]:
    """Send the same requests to two servers. Return all answers up to the first different one, or nothing."""
    run = uuid.uuid4().hex[:8]
    sessions = [Session(client, run) for client in servers]
    await asyncio.gather(*(each.start() for each in sessions))
    answers = []
    for request in requests(Random(seed)):
        if request[0] == "init" and request[2] and sessions[0].fenced(request[1]):
            continue  # Kafka aborts the transaction of another producer: transactions/differences.txt
        expected, answer = await asyncio.gather(*(each.send(request) for each in sessions))
        answers.append(f"{request}: {expected}")
        if answer != expected:
            return [*answers, f"but got: {answer}"]
    return []
