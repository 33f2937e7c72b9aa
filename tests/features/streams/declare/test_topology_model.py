"""After a deploy, an outage, a reset, a wrong clock and a record that fails, nothing is wrong in silence.

The results are those of the model, or the start is refused with a way out, or the loss is counted and logged. A
harmless change is never refused. The model is in `results/`, and the rest in `mishaps/`:

    cases.py draws a case of parts.py ─► world.py runs it ─► judge.py compares
"""

from collections import Counter

import pytest

from tests.features.streams.mishaps.cases import THEMES, Case, Event, Step, case_of, case_with
from tests.features.streams.mishaps.judge import judge
from tests.features.streams.mishaps.parts import Window
from tests.features.streams.mishaps.world import World
from tests.support.repetitions import in_long, long_seeds

pytestmark = pytest.mark.slow

CLASSES = {
    "the window of a join changes": ("deploy", "Join, another before_ms, how=left, several partitions"),
    "a new branch takes the number of an internal topic": (
        "deploy",
        "Copy, moved=True, topic_named=False, hold, then label=new, then moved=True, then topic_named=False",
    ),
    "a store gets a name": ("deploy", "Total, a store gets a name, one part"),
    "a longer grace opens a window again": ("deploy", "Window, as first, then grace_ms=5000, final=True, one part"),
    "a table gets further groups": ("deploy", "Groups, then Groups, then label=new, then store_named=True"),
    "an outage is no idle time": ("outage", "Window, final=True, idle_ms=2500, hangs, several partitions"),
    "a reset to a time keeps the rows": ("reset", "Lookup, reset to a time, several partitions"),
    "a fast clock before an internal topic": ("clock", "Window, moved=True, old, 59 minutes ahead, several partitions"),
    "a fast clock in its own partition": ("clock", "Window, moved=False, 12 minutes ahead, several partitions"),
    "a record from the future in a replay": ("clock", "Total, 62 minutes ahead, in value, hours_pass"),
    "a bad row in a group": ("failure", "Groups, no amount, dead-letter, several partitions"),
    "a bad record in a join": ("failure", "Join, no amount, dead-letter, moved=False, how=outer"),
    "a bad record behind an internal topic": ("failure", "Total, no amount, dead-letter, moved=True"),
    "a closed window fails": ("failure", "Window, no cents, dead-letter, moved=True"),
}
"""One case for each class of faults: its theme and its features."""
QUICK_CLASSES = (
    "a new branch takes the number of an internal topic",
    "a longer grace opens a window again",
    "a table gets further groups",
    "an outage is no idle time",
    "a reset to a time keeps the rows",
    "a closed window fails",
)
LONG_CLASSES = [name for name in CLASSES if name not in QUICK_CLASSES]
"""These have faster tests in test_changes.py and in tasks/."""


def check(name: str, case: Case) -> Counter[str]:
    """Run a case and judge it. Returns what has happened."""
    world = World(case)
    try:
        judge(case, world.run())
    except Exception as error:
        error.add_note("\n".join(map(str, [name, case, *world.written, *world.seen.warnings])))
        raise
    return world.happened


@pytest.mark.parametrize("name", [*QUICK_CLASSES, *in_long(*LONG_CLASSES)])
def test_nothing_is_wrong_in_silence(name: str) -> None:
    theme, features = CLASSES[name]
    happened = check(name, case_with(theme, features))
    assert happened["a deploy with records in internal topics"] or "hold" not in features


def test_a_bad_record_in_a_backlog_makes_no_record_late() -> None:
    """They are one batch behind an internal topic, and a window closes before the bad one."""
    flaws = ["", "", "", "", "no amount", *[""] * 6]
    steps = [Step("write", ([Event("a", "k0", "k0", 600, flaw) for flaw in flaws],))]
    check("backlog", Case((Window("one"),), 2, live=False, in_value=False, on_failure="dead-letter", steps=steps))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", long_seeds(0, 20))
@pytest.mark.parametrize("theme", THEMES)
def test_nor_in_many_more_cases(theme: str, seed: int) -> None:
    check(f"{theme} {seed}", case_of(theme, seed))
