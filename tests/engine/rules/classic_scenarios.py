"""Text scenarios of classic groups: a command, a line of dashes, and the results.

    join a                                with its member id; `new`: without one; `as=x`: with the member id x
      new as=NAME instance=NAME v=N protocols=range,roundrobin:2 session=MS rebalance=MS type=NAME
    sync a g=3 a=A b=B                    SyncGroup; `name=value` are the assignments of the leader
    heartbeat a g=3    leave a b instance=i    expire a    wait 300    settings group_max_size=2    show

The time is 0 ms, and `wait` moves it. If an event wakes the group, delayed requests are applied again, as in
`Groups.handle`. REDBROKER_REWRITE=1 rewrites the files: read the diff.
"""

from pathlib import Path
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.classic_group import (
    ClassicGroup,
    Heartbeat,
    JoinGroup,
    JoinGroupResponse,
    Leave,
    LeaveGroup,
    LeaveGroupResponse,
    SyncGroup,
    SyncGroupResponse,
    step,
)
from redbroker.engine.rules.classic_types import Member
from redbroker.engine.rules.group import Delayed, Expire, Tick
from redbroker.settings.config import Settings
from tests.support.later_version import LaterVersion

ZERO_MS = 1_767_225_600_000
DEFAULTS = {"group_initial_rebalance_delay_ms": 300, "group_min_session_timeout_ms": 1_000}


class Scenario:
    """A group, a clock, and the delayed requests."""

    def __init__(self) -> None:
        self.group: ClassicGroup | None = None
        self.now_ms = 0
        self.settings = Settings(**DEFAULTS)  # type: ignore[arg-type]
        self.delayed: dict[str, Any] = {}
        self.out: list[str] = []
        self.later = LaterVersion()

    def run(self, line: str) -> list[str]:
        """Run one command, and return the output."""
        self.out = []
        word, *words = line.split()
        options = dict(each.split("=", 1) for each in words if "=" in each)
        names = [each for each in words if "=" not in each]
        before = self.group
        getattr(self, f"do_{word}")(names, options)
        if self.group is not before:
            self.out.append(self.show())
        return self.out

    def do_join(self, names: list[str], options: dict[str, str]) -> None:
        label = names[0]
        version = int(options.get("v", "9"))
        new = "new" in names
        protocols = []
        for each in options.get("protocols", "range").split(","):
            name, _, data = each.partition(":")
            protocols.append((name, data.encode()))
        session_ms = int(options.get("session", "10000"))
        member_id = "" if new else options.get("as", label)
        event = JoinGroup(
            member_id,
            options.get("as", label) if new else "",
            options.get("instance"),
            label,
            "host",
            session_ms,
            int(options.get("rebalance", "30000")),
            options.get("type", "consumer"),
            tuple(protocols),
            known_id_required=version >= 4,
            skip_supported=version >= 9,
        )
        self.send(options.get("as", label), event)

    def do_sync(self, names: list[str], options: dict[str, str]) -> None:
        given = {key: options.pop(key) for key in ("g", "instance", "type", "protocol") if key in options}
        generation = int(given["g"]) if "g" in given else (self.group.generation if self.group else -1)
        assignments = tuple((name, value.encode()) for name, value in options.items())
        event = SyncGroup(
            names[0], generation, given.get("instance"), given.get("type"), given.get("protocol"), assignments
        )
        self.send(names[0], event)

    def do_heartbeat(self, names: list[str], options: dict[str, str]) -> None:
        generation = int(options["g"]) if "g" in options else (self.group.generation if self.group else -1)
        self.send(names[0], Heartbeat(names[0], generation, options.get("instance")))

    def do_leave(self, names: list[str], options: dict[str, str]) -> None:
        leavers = [Leave(name) for name in names]
        if "instance" in options:
            leavers.append(Leave("", options["instance"]))
        self.send("leave", LeaveGroup(tuple(leavers)))

    def do_expire(self, names: list[str], options: dict[str, str]) -> None:
        self.send("", Expire(tuple(names)))

    def do_wait(self, names: list[str], options: dict[str, str]) -> None:
        self.now_ms += int(names[0])
        self.send("", Tick())

    def do_settings(self, names: list[str], options: dict[str, str]) -> None:
        self.settings = Settings(**(DEFAULTS | options))  # type: ignore[arg-type]

    def do_show(self, names: list[str], options: dict[str, str]) -> None:
        self.out.append(self.show())
        for member in self.group.members.values() if self.group else ():
            protocols = ",".join(name + (f":{data.decode()}" if data else "") for name, data in member.protocols)
            instance = f" instance {member.instance_id}" if member.instance_id else ""
            self.out.append(f"  {member.id}{instance} {protocols} assignment {member.assignment.decode() or '-'}")

    def send(self, label: str, event: Any) -> None:
        """Apply an event and print the response. While the group wakes, apply the delayed requests."""
        wake = self.step(label, event)
        while wake:
            delayed = self.delayed
            self.delayed = {}
            woken = [self.step(each, waiting) for each, waiting in delayed.items()]
            wake = any(woken)

    def step(self, label: str, event: Any) -> bool:
        before = self.group
        made = step(before, event, ZERO_MS + self.now_ms, self.settings)
        assert made.group is None or ClassicGroup.from_json(made.group.to_json()) == made.group
        if made.group is not before:
            self.group = self.later.follow(made.group, ClassicGroup.from_json)
        if isinstance(made.response, Delayed):
            if self.delayed.get(label) is None and not getattr(event, "delayed", False):
                self.out.append(f"{label}: delayed until {made.response.until_ms - ZERO_MS}")
            self.delayed[label] = made.response.event
        elif not isinstance(event, Tick | Expire):
            self.delayed.pop(label, None)
            self.out.append(f"{label}: {describe(made.response)}")
        return made.wake

    def show(self) -> str:
        """One line about the group."""
        group = self.group
        if group is None:
            return "no group"
        words = [group.state, f"generation {group.generation}"]
        if group.protocol:
            words.append(group.protocol)
        if group.deadline_ms is not None:
            words.append(f"until {group.deadline_ms - ZERO_MS}")
        words += [mark(member, group) for member in group.members.values()]
        words += [f"{name}(pending until {until - ZERO_MS})" for name, until in group.pending.items()]
        return " ".join(words)


def mark(member: Member, group: ClassicGroup) -> str:
    """The name of a member with its flags; the leader has a star."""
    flags = [flag for flag in ("new", "joined", "unsynced", "syncing") if getattr(member, flag)]
    star = "*" if member.id == group.leader else ""
    return f"{member.id}{star}" + (f"({' '.join(flags)})" if flags else "")


def describe(response: Any) -> str:
    """A response as text."""
    if response is None:
        return "ok"
    if isinstance(response, KafkaError):
        return response.code.name
    if isinstance(response, LeaveGroupResponse):
        return " ".join("ok" if error is ErrorCode.NONE else error.name for error in response.errors)
    if isinstance(response, SyncGroupResponse):
        return f"assigned {response.assignment.decode() or 'nothing'}"
    assert isinstance(response, JoinGroupResponse)
    if response.error is not ErrorCode.NONE:
        return f"{response.error.name} {response.member_id}".strip()
    words = [
        f"joined as {response.member_id} generation {response.generation} {response.protocol} leader {response.leader}"
    ]
    if response.members:
        words.append("of " + ",".join(member_id for member_id, _, _ in response.members))
    if response.skip_assignment:
        words.append("skip assignment")
    return " ".join(words)


def play(path: Path) -> str:
    """Run a scenario. The result equals the file if nothing has changed."""
    scenario = Scenario()
    output = []
    lines = iter(path.read_text().splitlines())
    for line in lines:
        if not line.strip() or line.startswith("#"):
            output.append(line)
            continue
        output += [line, "----", *scenario.run(line), ""]
        for skipped in lines:  # the old results
            if not skipped.strip():
                break
    return "\n".join(output).rstrip() + "\n"
