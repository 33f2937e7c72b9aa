"""Two validators are the same only if their text is, and if that text says everything."""

from pathlib import Path

import pytest

from redbroker.app.shapes.validator_source import digest_validator

PLAIN = "def check(day):\n    assert len(day) < 5\n    return day\n"
WITH_HELPER = "def helper(text):\n    return text.strip()\ndef check(day):\n    return helper(day)\n"


def digest(folder: Path, source: str) -> str:
    path = folder / f"service_{len(list(folder.iterdir()))}.py"
    path.write_text(source)
    namespace: dict[str, object] = {}
    exec(compile(source, path, "exec"), namespace)
    return digest_validator(namespace["check"])


@pytest.mark.parametrize(
    "source",
    [
        f"import os\n\n{PLAIN}",
        'def other(day: str) -> str:\n  "Check it."\n  assert (len(day)<5)  # short\n  return day\ncheck = other',
        "class A:\n @classmethod\n def check(cls, day):\n  assert len(day) < 5\n  return day\ncheck = A.check",
    ],
)
def test_the_place_the_name_and_the_layout_do_not_count(tmp_path: Path, source: str) -> None:
    assert digest(tmp_path, source) == digest(tmp_path, PLAIN) != ""


def test_other_code_in_a_validator_or_its_helper_counts(tmp_path: Path) -> None:
    sources = [
        PLAIN,
        PLAIN.replace("5", "4"),
        f"len = int\n{PLAIN}",
        WITH_HELPER,
        WITH_HELPER.replace("strip", "lower"),
        "def check(day):\n    assert all(letter.isdigit() for letter in day)\n    return day\n",
    ]
    digests = {digest(tmp_path, source) for source in sources}
    assert len(digests - {""}) == len(sources)


@pytest.mark.parametrize(
    "source",
    [
        "LIMIT = 5\ndef check(day):\n    return day[:LIMIT]",
        "LIMIT = 5\ndef check(day, limit=LIMIT):\n    return day[:limit]",
        "LIMIT = 5\ndef check(day):\n    return any(len(part) > LIMIT for part in day)",
        "part = 'a'\ndef check(day):\n    return [part for part in day] or part",
        "def check(day):\n    return day[:SET_LATER]",
        "def check(day):\n    import os\n    return day",
        "def check(day, info):\n    return info.data",
        "from datetime import date\ndef check(day):\n    return max(day, date.today())",
        "from time import time\ndef check(day):\n    return time()",
        "def check(day):\n    return check(day[1:]) if day else day",
        "check, other = lambda day: day, lambda day: 1 / 0",
    ],
)
def test_a_validator_whose_text_does_not_say_everything_is_not_known(tmp_path: Path, source: str) -> None:
    assert digest(tmp_path, source) == ""


def test_a_validator_without_a_source_file_is_not_known() -> None:
    namespace: dict[str, object] = {}
    exec(compile(PLAIN.replace("5", "55"), "/nowhere/models.py", "exec"), namespace)
    assert digest_validator(namespace["check"]) == ""
