"""Text scenarios of consumer groups: commands, a line of dashes, and the results.

    topics orders=6 clicks=2           all topics with their numbers of partitions
    join a orders [KEY=VALUE …]        regex= instance= assignor= timeout= (1000 ms)
    heartbeat a [epoch=N]              a heartbeat without changes
    apply a                            the member applies its assignment and reports the partitions that it owns
    subscribe a clicks [regex=…]       the member changes its subscription
    leave a | away a                   the member leaves; a static member leaves temporarily
    expire a                           its session expires
    wait 500                           500 ms pass
    interval 1000                      set the assignment interval

    classic_join b orders [keeps]      JoinGroup; with `keeps`, the member keeps its partitions (cooperative)
    classic_sync b [b=orders:0+…]      SyncGroup; the leader sends the assignments
    classic_heartbeat b                Heartbeat
    classic_leave b                    LeaveGroup

`play` writes each response, and then the group: its state, epoch and assignor, and each member with its epoch, its
state and its partitions; `-` before partitions that are being revoked. REDBROKER_REWRITE=1 rewrites a scenario.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules import classic_group, consumer_group, migration
from redbroker.engine.rules.assigned_group import HeartbeatResponse
from redbroker.engine.rules.assignors import NO_PARTITIONS, Partitions
from redbroker.engine.rules.classic_group import ClassicGroup, Heartbeat, JoinGroup, Leave, LeaveGroup, SyncGroup
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.group import Delayed, Expire, GroupContext, Refresh, Tick
from redbroker.settings.config import Settings
from tests.engine.rules.topics import Topic
from tests.support.later_version import LaterVersion

SETTINGS = Settings(group_initial_rebalance_delay_ms=200, group_min_session_timeout_ms=1_000, group_consumer_max_size=3)


@dataclass(frozen=True)
class Subscription:
    """`orders,clicks|orders:0 orders:1`: the topics, and the partitions that the member owns."""

    topics: tuple[str, ...]
    owned: tuple[tuple[str, int], ...]
    version: int = 1
    rack: str | None = None


def read_subscription(data: bytes) -> Subscription:
    topics, separator, owned = data.decode().partition("|")
    if not separator:
        raise ValueError("no subscription")
    return Subscription(tuple(topics.split(",")), read_assignment(owned.encode()))


def read_assignment(data: bytes) -> tuple[tuple[str, int], ...]:
    return tuple((name, int(number)) for name, _, number in (each.partition(":") for each in data.decode().split()))


def write_assignment(partitions: Iterable[tuple[str, int]], version: int) -> bytes:
    return " ".join(f"{name}:{number}" for name, number in partitions).encode()


class Play:
    """A running scenario. `received` has the last epoch and partitions of each member."""

    def __init__(self) -> None:
        self.group: Any = None
        self.settings = SETTINGS
        self.woken = False
        self.later = LaterVersion()
        self.topics: dict[str, Topic] = {}
        self.now_ms = 0
        self.received: dict[str, tuple[int, Partitions]] = {}
        self.fields: dict[str, dict[str, Any]] = {}

    def do(self, line: str) -> str:
        """Run one command, and return the response."""
        command, *words = line.split()
        options = dict(word.split("=", 1) for word in words if "=" in word)
        names = [word for word in words if "=" not in word]
        response: str = getattr(self, f"do_{command}")(names, options)
        if self.group is not None:
            load = ClassicGroup.from_json if self.group.type == "classic" else consumer_group.from_json
            assert load(json.loads(json.dumps(self.group.to_json()))) == self.group
        return response

    def step(self, event: Any) -> Any:
        consumer = isinstance(event, ConsumerHeartbeat | Refresh) or (self.group and self.group.type == "consumer")
        if consumer:
            context = GroupContext(self.topics, read_subscription, read_assignment, write_assignment)
            result = migration.step(self.group, event, self.now_ms, self.settings, context)
        else:
            result = classic_group.step(self.group, event, self.now_ms, self.settings)
        if result.group is not self.group:
            load = ClassicGroup.from_json if result.group.type == "classic" else consumer_group.from_json
            self.group = self.later.follow(result.group, load)
        self.woken = result.wake
        return result.response

    # --- the consumer protocol ---------------------------------------------------------------------------------

    def heartbeat(self, member: str, epoch: int, **fields: Any) -> str:
        fields = {"instance_id": self.fields.get(member, {}).get("instance_id"), **fields}
        response = self.step(ConsumerHeartbeat(member, epoch, **fields))
        if isinstance(response, KafkaError):
            return f"{member}: {response.code.name}"
        assert isinstance(response, HeartbeatResponse)
        assigned = self.received.get(member, (0, NO_PARTITIONS))[1] if response.assigned is None else response.assigned
        self.received[member] = (response.member_epoch, assigned)
        assignment = "" if response.assigned is None else f" reads {self.show(response.assigned)}"
        return f"{member}: epoch {response.member_epoch}{assignment}{'' if response.reconciled else ', not reconciled'}"

    def do_join(self, names: list[str], options: dict[str, str]) -> str:
        member, *topics = names
        self.fields[member] = {"instance_id": options.get("instance")}
        self.received.pop(member, None)
        return self.heartbeat(
            member,
            0,
            rebalance_timeout_ms=int(options.get("timeout", 1_000)),
            topics=tuple(topics),
            owned=NO_PARTITIONS,
            pattern=options.get("regex"),
            assignor=options.get("assignor"),
        )

    def do_heartbeat(self, names: list[str], options: dict[str, str]) -> str:
        return self.heartbeat(names[0], int(options.get("epoch", self.received.get(names[0], (1, NO_PARTITIONS))[0])))

    def do_apply(self, names: list[str], options: dict[str, str]) -> str:
        epoch, partitions = self.received[names[0]]
        return self.heartbeat(names[0], int(options.get("epoch", epoch)), owned=partitions)

    def do_subscribe(self, names: list[str], options: dict[str, str]) -> str:
        member, *topics = names
        return self.heartbeat(member, self.received[member][0], topics=tuple(topics), pattern=options.get("regex"))

    def do_leave(self, names: list[str], options: dict[str, str]) -> str:
        return self.heartbeat(names[0], -1)

    def do_away(self, names: list[str], options: dict[str, str]) -> str:
        return self.heartbeat(names[0], -2)

    # --- the classic protocol ----------------------------------------------------------------------------------

    def do_classic_join(self, names: list[str], options: dict[str, str]) -> str:
        member, *topics = names
        keeps = "keeps" in topics
        owned = self.received.get(member, (0, NO_PARTITIONS))[1] if keeps else NO_PARTITIONS
        topics = [topic for topic in topics if topic != "keeps"]
        data = options.get("data", f"{','.join(topics)}|{write_assignment(self.named(owned), 1).decode()}")
        known = member if self.group is not None and member in self.group.members else ""
        response = self.step(
            JoinGroup(
                known,
                member,
                options.get("instance"),
                "",
                "",
                10_000,
                1_000,
                options.get("type", "consumer"),
                ((options.get("protocol", "range"), data.encode()),),
                known_id_required=False,
            )
        )
        if isinstance(response, KafkaError):
            return f"{member}: {response.code.name}"
        if isinstance(response, Delayed):
            return f"{member}: delayed"
        if response.error != ErrorCode.NONE:
            return f"{member}: {response.error.name}"
        self.received[member] = (response.generation, owned)
        leader = response.leader or "none"
        return f"{member}: joined generation {response.generation} {response.protocol} leader {leader}"

    def do_classic_sync(self, names: list[str], options: dict[str, str]) -> str:
        member = names[0]
        assignments = tuple((name, " ".join(each.split("+")).encode()) for name, each in options.items())
        response = self.step(SyncGroup(member, self.received[member][0], assignments=assignments))
        if isinstance(response, KafkaError):
            return f"{member}: {response.code.name}"
        if isinstance(response, Delayed):
            return f"{member}: delayed"
        partitions = frozenset(
            (self.topics[name].id.hex, number) for name, number in read_assignment(response.assignment)
        )
        self.received[member] = (self.received[member][0], partitions)
        return f"{member}: reads {self.show(partitions)}"

    def do_classic_heartbeat(self, names: list[str], options: dict[str, str]) -> str:
        response = self.step(Heartbeat(names[0], int(options.get("generation", self.received[names[0]][0]))))
        return f"{names[0]}: {response.code.name if isinstance(response, KafkaError) else 'ok'}"

    def do_classic_leave(self, names: list[str], options: dict[str, str]) -> str:
        response = self.step(LeaveGroup(tuple(Leave(name) for name in names)))
        return " ".join(f"{name}: {error.name}" for name, error in zip(names, response.errors, strict=True))

    # --- everything else -----------------------------------------------------------------------------------------

    def do_topics(self, names: list[str], options: dict[str, str]) -> str:
        known = self.topics
        self.topics = {
            name: Topic(known[name].id if name in known else UUID(int=sum(map(ord, name))), int(count))
            for name, count in options.items()
        }
        if self.group is not None:
            self.step(Refresh())
        return "topics: " + " ".join(f"{name}={topic.partitions}" for name, topic in self.topics.items())

    def do_interval(self, names: list[str], options: dict[str, str]) -> str:
        self.settings = SETTINGS.model_copy(update={"group_consumer_assignment_interval_ms": int(names[0])})
        return f"assigned every {names[0]} ms"

    def do_expire(self, names: list[str], options: dict[str, str]) -> str:
        self.step(Expire(tuple(names)))
        return f"expired: {' '.join(names)}"

    def do_wait(self, names: list[str], options: dict[str, str]) -> str:
        self.now_ms += int(names[0])
        self.step(Tick())
        return f"{self.now_ms} ms"

    # --- output -----------------------------------------------------------------------------------------

    def named(self, partitions: Partitions) -> list[tuple[str, int]]:
        names = {topic.id.hex: name for name, topic in self.topics.items()}
        return sorted((names.get(topic, "deleted"), number) for topic, number in partitions)

    def show(self, partitions: Partitions) -> str:
        by_topic: dict[str, list[int]] = {}
        for name, number in self.named(partitions):
            by_topic.setdefault(name, []).append(number)
        return " ".join(f"{name}:{','.join(map(str, numbers))}" for name, numbers in by_topic.items()) or "nothing"

    def state(self) -> str:
        """The group in one line per member."""
        group = self.group
        if group is None:
            return "no group"
        if group.type == "classic":
            return f"{group.state} classic generation {group.generation}: {' '.join(group.members) or 'none'}"
        lines = [f"{group.state} epoch {group.epoch} {group.assignor}"]
        for each in group.members.values():
            revoking = f" -{self.show(each.revoking)}" if each.revoking else ""
            classic = " classic" if each.classic else ""
            lines.append(f"  {each.id}{classic} {each.epoch} {each.state} {self.show(each.assigned)}{revoking}")
        return "\n".join(lines)


def play(path: Path) -> str:
    """Run a scenario. The result equals the file if nothing has changed."""
    scene = Play()
    blocks = []
    for block in path.read_text().split("\n\n"):
        commands = [line for line in block.split("\n----")[0].splitlines() if line]
        if all(line.startswith("#") for line in commands):
            blocks.append("\n".join(commands))
            continue
        responses = [scene.do(line) for line in commands if not line.startswith("#")]
        blocks.append("\n".join([*commands, "----", *responses, scene.state()]))
    return "\n\n".join(blocks) + "\n"
