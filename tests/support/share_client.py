"""Apache Kafka's share consumers and admin client, in a process of their own."""

import itertools
import time
from pathlib import Path
from typing import NamedTuple

from tests.support import kafka_jars
from tests.support.line_process import LineProcess

GIVE_UP_S = 30


class Record(NamedTuple):
    """A record that a share consumer has received. `deliveries` includes this delivery."""

    topic: str
    partition: int
    offset: int
    deliveries: int
    value: str


class ShareClient(LineProcess):
    """Consumers with names, which the program polls in turn, and an admin client. Use it in a `with` statement.

    open CONSUMER GROUP [PROPERTY=VALUE]…
    subscribe CONSUMER TOPIC…
    poll CONSUMER                                            ok [TOPIC PARTITION OFFSET DELIVERIES VALUE]…
    acknowledge CONSUMER TYPE [TOPIC PARTITION OFFSET]…
    commit CONSUMER                                          ok [PARTITION ERROR]…, `-` without an error
    lock CONSUMER                                            ok MILLISECONDS
    close CONSUMER

    set GROUP [CONFIG=VALUE]…
    groups                                                   ok [GROUP TYPE STATE]…
    describe GROUP                                           ok STATE [CONSUMER PARTITION]…
    offsets GROUP                                            ok [TOPIC PARTITION START LAG]…
    alter GROUP [TOPIC PARTITION START]…
    forget GROUP TOPIC…
    delete GROUP
    """

    def __init__(self, jars: Path, bootstrap: str) -> None:
        super().__init__(kafka_jars.java(jars, str(Path(__file__).with_name("ShareClient.java")), bootstrap))

    def __enter__(self) -> ShareClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def consumer(self, name: str, group: str, topic: str, **properties: object) -> ShareConsumer:
        """Start a consumer. An underscore in the name of a property stands for a dot."""
        self.ask("open", name, group, *(f"{key.replace('_', '.')}={value}" for key, value in properties.items()))
        self.ask("subscribe", name, topic)
        return ShareConsumer(self, name)


class ShareConsumer:
    """One consumer of a ShareClient."""

    def __init__(self, client: ShareClient, name: str) -> None:
        self._client = client
        self._name = name

    def poll(self) -> list[Record]:
        """Wait 200 ms for records."""
        words = iter(self._client.ask("poll", self._name))
        return [
            Record(topic, int(partition), int(offset), int(deliveries), value)
            for topic, partition, offset, deliveries, value in zip(*[words] * 5, strict=True)
        ]

    def take(self, count: int = 1) -> list[Record]:
        """Poll until there are `count` records in total."""
        records: list[Record] = []
        deadline = time.monotonic() + GIVE_UP_S
        while len(records) < count:
            assert time.monotonic() < deadline, f"{len(records)} of {count} records: {records[-5:]}"
            records += self.poll()
        return records

    def acknowledge(self, type_: str, *records: Record) -> None:
        """Acknowledge with ACCEPT, RELEASE, REJECT or RENEW. The next poll or commit sends it."""
        self._client.ask("acknowledge", self._name, type_, *itertools.chain(*(each[:3] for each in records)))

    def commit(self) -> dict[int, str]:
        """Send acknowledgements, and return the errors of partitions."""
        words = self._client.ask("commit", self._name)
        found = zip(words[::2], words[1::2], strict=True)
        return {int(partition): error for partition, error in found if error != "-"}

    def close(self) -> None:
        """Leave the group. Other consumers can receive unacknowledged records at once."""
        self._client.ask("close", self._name)
