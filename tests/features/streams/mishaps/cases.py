"""Draws a case: an app, its records, and what happens while they are written.

A record can have a flaw:

    no amount   the functions of a part raise for it       junk   it cannot be decoded
    no cents    a function raises for the final result of its windows
    as first    it has the time and the keys of the first record of its topic, whose windows may have closed
    deleted     it deletes its row, which is no flaw       and those of `AHEAD_MS`: its time is wrong
"""

from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, NamedTuple

from tests.features.streams.mishaps.parts import (
    IDLE_MS,
    STREAMS,
    Copy,
    GlobalLookup,
    Groups,
    Join,
    Lookup,
    Part,
    Rows,
    Total,
    Window,
)

THEMES = "deploy", "outage", "reset", "clock", "failure", "mixed"
KEYS = "k0", "k1", "k2", "k3"
MINUTE_MS = 60_000
AHEAD_MS = {
    "a minute behind": -MINUTE_MS,
    "2 minutes ahead": 2 * MINUTE_MS,
    "12 minutes ahead": 12 * MINUTE_MS,
    "59 minutes ahead": 59 * MINUTE_MS,
    "62 minutes ahead": 62 * MINUTE_MS,
}
BEHIND = ("as first", "a minute behind")
FAR_AHEAD = ("12 minutes ahead", "59 minutes ahead")
UNREADABLE = "junk", "62 minutes ahead"
"""These fail before any function gets them."""
OF_ONE_STREAM: list[type[Part]] = [Copy, Total, Window, Window]
ALL: list[type[Part]] = [*OF_ONE_STREAM, Join, Join, Lookup, GlobalLookup, Rows, Groups]
App = tuple[Part, ...]


class Event(NamedTuple):
    """A record to write, `gap_ms` after the one before."""

    topic: str
    key: str
    group: str
    gap_ms: int
    flaw: str = ""


class Step(NamedTuple):
    """A method of `World` with its arguments."""

    name: str
    arguments: tuple[Any, ...] = ()


class Change(NamedTuple):
    """Another version of the app.

    harmless   "always": it must not be refused. "drained": not if the internal topics are empty. "": it may be
    way_out    after a refusal: "back" to the version before, and later "again"; or "reset"
    """

    what: str
    app: App
    harmless: str
    way_out: str


@dataclass
class Case:
    """All that a run needs.

    live       records have the time at which they are written. Otherwise they are hours old
    in_value   streams take the time from the value
    """

    app: App
    partitions: int
    live: bool
    in_value: bool
    on_failure: str
    steps: list[Step] = field(default_factory=list)

    @property
    def features(self) -> set[str]:
        """Words for what it has, such as "Join", "how=left", "hold" or "junk"."""
        first = self.app[0]
        found = {type(first).__name__, *(f"{name}={value}" for name, value in vars(first).items()), self.on_failure}
        found |= {"several partitions" if self.partitions > 1 else "one partition", "live" if self.live else "old"}
        found |= {"in value" if self.in_value else "in timestamp"}
        found |= {"one part" if len(self.app) == 1 else f"and {type(self.app[1]).__name__}"}
        for name, arguments in self.steps:
            found |= {"reset to a time" if name == "reset" and arguments[0] else name}
            for each in arguments:
                if isinstance(each, Change):
                    found |= {each.what, f"way out: {each.way_out}", f"then {type(each.app[0]).__name__}"}
                    found |= {f"then {name}={value}" for name, value in vars(each.app[0]).items()}
                found |= {event.flaw for event in each} if isinstance(each, list) else {str(each)}
        return found

    def __str__(self) -> str:
        return "\n".join([repr(replace(self, steps=[])), *(f"  {name}{arguments}" for name, arguments in self.steps)])


def case_of(theme: str, seed: int) -> Case:
    """One of the cases."""
    return Drawing(theme, Random(f"{theme} {seed}")).case


def case_with(theme: str, features: str) -> Case:
    """The first case that has all these features, which commas separate."""
    cases = (case_of(theme, seed) for seed in range(20_000))
    return next(each for each in cases if each.features >= {*features.split(", ")})


def is_harmless(part: Part, name: str, value: Any) -> bool:
    """Whether the manual says that an app continues with another argument."""
    if name == "how":
        return isinstance(part, Lookup)
    return name in ("idle_ms", "grace_ms") or (name, value) in [("ttl_ms", None), ("final", True)]


def as_first(events: list[Event]) -> Event:
    return events[0]._replace(flaw="as first")


class Drawing:
    """Makes a case. A theme is what certainly happens in it; "mixed" has several."""

    def __init__(self, theme: str, dice: Random) -> None:
        self.dice = dice
        themes = dice.sample(THEMES[:-1], dice.randint(2, 3)) if theme == "mixed" else [theme]
        self.live = dice.random() < (0.8 if "outage" in themes else 0.3)
        self.wants_idle = "outage" in themes
        self.is_alone = "failure" in themes
        kinds = ALL + {
            "outage": [Window, Join] * 4,
            "reset": [Lookup, GlobalLookup, Rows, Groups],
            "clock": [Window] * 8,
            "failure": [Window, Groups, Groups, Rows],
        }.get(theme, [])
        names = dice.choice([(False, False), (False, False), (True, True), (True, False)])
        app = [self.part(dice.choice(kinds), "one", *names)]
        if not self.is_alone and dice.random() < (0.6 if "deploy" in themes else 0.2):
            similar = [type(app[0])] * 3 if type(app[0]) in (*OF_ONE_STREAM, Groups) else []
            app.append(self.part(dice.choice(OF_ONE_STREAM + similar), "two", *names))
        on_failure = dice.choice(["dead-letter"] * 3 + ["skip", "raise"]) if theme == "failure" else "dead-letter"
        self.case = Case(tuple(app), dice.choice([1, 2, 2, 3]), self.live, dice.random() < 0.5, on_failure)
        change = self.change(tuple(app)) if "deploy" in themes else None
        self.parts = [*app, *(change.app if change else ())]
        events = self.events(themes)
        first, second, third = sorted(dice.sample(range(3, len(events) - 1), 3))
        if change and change.what == "another grace_ms" and "as first" in self.wrong_times():
            events[third] = as_first(events)
        self.add("write", [Event("g", key, key, 1) for key in KEYS[1:] if "g" in app[0].topics])
        self.add("start")
        self.add("write", events[:first])
        if "outage" in themes:
            self.add("outage", dice.choice(["hangs", "hangs", "is down", "is silent", "pauses"]), events[first:third])
        elif change:
            self.backlog(events[first:second], events[second:third])
        else:
            self.something(events[first:third])
        if change:
            self.add("deploy", change)
        self.add("write", events[third:])
        if "reset" in themes or ("clock" in themes and dice.random() < 0.4):
            self.add("stop")
            if dice.random() < (0.7 if "clock" in themes else 0.2):
                self.add("hours_pass")
            self.add("reset", dice.choice([None, first, second] if "reset" in themes else [None]))

    def add(self, name: str, *arguments: Any) -> None:
        self.case.steps.append(Step(name, arguments))

    # --- apps ----------------------------------------------------------------------------------------------------

    def values(self, kind: type[Part], name: str) -> list[Any]:
        """What an argument can be, as far as the manual promises exact results.

        The clock would make old records late. Live records count as they arrive, so a lookup must wait for rows.
        """
        if name == "idle_ms":
            return [None] if not self.live else [None, *[IDLE_MS] * (4 if self.wants_idle else 1)]
        return [True] if name == "waits" and self.live else list(kind.ARGUMENTS[name])

    def part(self, kind: type[Part], label: str, store_named: bool, topic_named: bool) -> Part:
        arguments = {name: self.dice.choice(self.values(kind, name)) for name in kind.ARGUMENTS}
        return kind(label, store_named=store_named, topic_named=topic_named, **arguments)

    def change(self, app: App) -> Change:
        dice = self.dice
        part, *others = app
        named = all(each.store_named and each.topic_named for each in app)

        def changed(**arguments: Any) -> App:
            return (replace(part, **arguments), *others)

        found: list[tuple[str, App, str]] = [("operations without state", changed(filtered=True), "always")]
        if not part.store_named:
            found += [("a store gets a name", changed(store_named=True), "always")] * 2
        if not part.topic_named:
            found += [("internal topics get names", changed(topic_named=True), "always")] * 2
        if not self.is_alone:
            found += [
                (f"another {name}", changed(**{name: value}), "always" * is_harmless(part, name, value))
                for name in part.ARGUMENTS
                for value in dict.fromkeys(self.values(type(part), name))
                if value != getattr(part, name)
            ]
            for has_names in False, True:
                kinds = OF_ONE_STREAM + [type(part)] * 3 * (type(part) in (*OF_ONE_STREAM, Groups))
                new = self.part(dice.choice(kinds), "new", has_names, has_names)
                harmless = "always" if has_names and not isinstance(new, Groups) else ""
                found += [("a part is added", dice.choice([(new, *app), (new, *app), (*app, new)]), harmless)]
        if others:
            found += [("parts are reordered", app[::-1], "always" if named else "")] * 2
            found += [("a part is removed", tuple(others), "drained" if named else "")] * 2
        return Change(*dice.choice(found), dice.choice(["back", "again", "reset"]))

    # --- records -------------------------------------------------------------------------------------------------

    def events(self, themes: list[str]) -> list[Event]:
        dice = self.dice
        keys = KEYS[: self.dice.choice([2, 3, 4])]
        topics = sorted({topic for each in self.parts for topic in each.topics} - {"g"})
        events = []
        for _ in range(dice.randint(12, 20) + dice.choice([0, 0, 15]) * ("clock" in themes)):
            topic = dice.choice(topics)
            gap_ms = dice.choice([50, 100, 300, 600])
            flaw = "deleted" if topic not in STREAMS and dice.random() < 0.15 else ""
            events.append(Event(topic, dice.choice(keys), dice.choice(keys), gap_ms, flaw))
        for flaws in [self.wrong_times()] * ("clock" in themes) + [self.failures()] * ("failure" in themes):
            flaw = dice.choice(flaws)
            for place in dice.sample(range(len(events) * 3 // 4), dice.randint(1, 2)):
                event = events[place] = events[place]._replace(flaw=flaw)
                if flaw == "as first":
                    events[place] = event._replace(flaw="")
                    events.append(as_first(events))
                if flaw == "no amount" and (isinstance(self.parts[0], Rows) or dice.random() < 0.5):
                    events.append(event._replace(flaw=""))  # its correction
        return events

    def wrong_times(self) -> list[str]:
        """A lookup has no result that is right for a record with a wrong time."""
        if any(isinstance(each, Lookup) for each in self.parts):
            return ["62 minutes ahead"]
        is_fixed = all(getattr(each, "kind", "") in ("tumbling", "hopping") for each in self.parts)
        return [BEHIND[not is_fixed], "2 minutes ahead", *FAR_AHEAD * 2, *["62 minutes ahead"] * 2]

    def failures(self) -> list[str]:
        return ["junk", *["no amount"] * 5, *["no cents"] * 5 * getattr(self.parts[0], "final", False)]

    # --- what happens --------------------------------------------------------------------------------------------

    def backlog(self, inside: list[Event], outside: list[Event]) -> None:
        """Records wait in internal topics, in the topics of the app, in both or in none."""
        if self.dice.random() < 0.7:
            self.add("hold")
        self.add("write", inside)
        if self.dice.random() < 0.75:
            self.add("stop")
        self.add("write", outside)

    def something(self, events: list[Event]) -> None:
        """What must change no result."""
        half = len(events) // 2
        what = self.dice.choice(["nothing", "nothing", "restart", "restart", "kill", "second process"])
        if what == "restart":
            self.backlog(events[:half], events[half:])
            self.add("stop")
        else:
            self.add("write", events[:half])
            if what != "nothing":
                self.add("kill" if what == "kill" else "start")
            self.add("write", events[half:])
        if what in ("restart", "kill"):
            self.add("start")
