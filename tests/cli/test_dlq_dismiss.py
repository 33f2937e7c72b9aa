"""`redbroker dlq dismiss`: dismissed dead letters stay in their topic, but are neither counted nor resent."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from redbroker.admin.dead_letters import dismissing
from tests.cli.test_dlq import bury, storage, values  # noqa: F401  (fixtures)
from tests.support.command import as_json, command, failure
from tests.support.notes import noted
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = pytest.mark.slow


# ruff: noqa: F811  (the fixtures are arguments)

CAUSES = ("ValueError: no order 17", "KeyError: '.*'", "TimeoutError")


def list_states() -> list[tuple[bool, bool]]:
    return [(row["resent"], row["dismissed"]) for row in as_json("dlq", "list", "dead", "-n", "100")]


@pytest.mark.parametrize("seed", seeds(quick=2, total=20))
def test_drawn_commands_change_the_states_as_in_a_model(bury: Any, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dismissing, "CHUNK_SIZE", 2)
    random = Random(seed)
    causes: list[str] = []
    states: list[str] = []
    copies: list[int] = []
    for _ in range(10):
        cause = random.choice(CAUSES)
        bury(3, first=len(states), cause=cause)
        causes += [cause] * 3
        states += ["open"] * 3
        open_offsets = [offset for offset, state in enumerate(states) if state == "open"]
        named = random.sample(range(len(states)), 2)
        positions = [f"0:{offset}" for offset in named]
        part = random.choice(CAUSES)[3:]
        verb, words, offsets = random.choice(
            [
                ("dismiss", positions, [offset for offset in named if offset in open_offsets]),
                ("dismiss", ["--cause", part], [offset for offset in open_offsets if part in causes[offset]]),
                ("dismiss", ["--all"], open_offsets),
                ("resend", positions, named),
                ("resend", ["--all"], open_offsets),
            ]
        )
        result = as_json("dlq", verb, "dead", *words, "--yes")
        for offset in offsets:
            states[offset] = "resent" if verb == "resend" else "dismissed"
        counts = Counter(states)
        if verb == "resend":
            copies += offsets
        else:
            assert (result["dismissed"], result["waiting"]) == (len(offsets), counts["open"])
        assert list_states() == [(state == "resent", state == "dismissed") for state in states]
        assert as_json("dlq", "list") == [
            {"topic": "dead", "waiting": counts["open"], "resent": counts["resent"], "dismissed": counts["dismissed"]}
        ]
    assert values("orders") == [f"v{offset}" for offset in sorted(copies)]


def test_the_question_names_the_causes_and_covers_no_later_letter(bury: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bury(2, cause="ValueError: no order 17")
    bury(1, first=2, cause="\x1b[2J")
    question = command("dlq", "dismiss", "dead", "--all", "--dry-run").out
    assert 'dismiss 3 dead letters of dead: 2 with "ValueError: no order …", 1 with' in question
    assert "\x1b" not in question
    assert as_json("dlq", "dismiss", "dead", "--cause", "no order …", "--dry-run")["records"] == 2

    def agree_slowly(*args: Any, **options: Any) -> bool:
        bury(1, first=3)
        return True

    monkeypatch.setattr("redbroker.cli.dlq_dismiss.confirm", agree_slowly)
    assert command("dlq", "dismiss", "dead", "--all").code == 0
    assert list_states() == [(False, True)] * 3 + [(False, False)]


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ((), "either --all or --cause"),
        (("--all", "--cause", "x"), "either --all or --cause"),
        (("--cause", ""), "--cause is empty"),
        (("0:0", "0:9", "7:0", "--yes"), "dead has no dead letter 0:9, 7:0"),
        (("--all",), "fix: add --yes"),
    ],
)
def test_a_wrong_command_line_dismisses_nothing(bury: Any, words: tuple[str, ...], sentence: str) -> None:
    bury(1)
    assert sentence in failure(2, "dlq", "dismiss", "dead", *words)
    assert list_states() == [(False, False)]


def test_dismissing_is_audited(bury: Any, storage: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    bury(30)
    noted(storage)
    as_json("dlq", "dismiss", "dead", "0:0", "0:2", "--yes")
    assert noted(storage) == ["dismiss dead letters dead 2 0:0 0:2"]

    monkeypatch.setattr(dismissing, "CHUNK_SIZE", 8)
    as_json("dlq", "dismiss", "dead", "--all", "--yes")
    first_positions = " ".join(f"0:{offset}" for offset in (1, *range(3, 22)))
    assert noted(storage) == [f"dismiss dead letters dead 28 {first_positions} ..."]
