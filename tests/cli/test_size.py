"""`redbroker size`."""

import pytest

from tests.support.command import as_json, command, failure

EXAMPLE = ("size", "--per-day", "50GB", "--keep", "7d", "--keep", "30d")


def test_tiered_storage_stands_beside_all_in_redis() -> None:
    result = command(*EXAMPLE, "--local", "4h")
    rows = {line[:16].strip(): line[16:].split() for line in result.lines}
    assert rows["records kept"] == ["7d", "7d", "30d", "30d"]
    assert rows["in Redis"] == ["7d", "4h", "30d", "4h"]
    assert rows["cost a month"] == ["$6,462", "$182", "$27,696", "$207"]
    assert rows["partitions"] == ["1,750", "42", "7,500", "42"]
    assert rows["saving"] == ["97%", "99%"]
    assert "  --storage-price 0.023 " in result.out


def test_without_local_only_memory_counts() -> None:
    out = command(*EXAMPLE).out
    assert "$6,462" in out and "--memory-price" in out
    assert "bucket" not in out and "saving" not in out


def test_only_several_partitions_are_explained() -> None:
    assert "moving slots" in command(*EXAMPLE).out
    assert "moving slots" not in command("size", "--per-day", "1MB", "--keep", "1d").out


def test_json_has_the_prices_and_exact_numbers() -> None:
    found = as_json(*EXAMPLE, "--local", "4h", "--memory-price", "0", "--put-price", "0")
    assert found["prices"] == {"memory": 0, "storage": 0.023, "puts": 0, "gets": 0.4}
    whole, tiered, *_ = found["needs"]
    assert (whole["keep_ms"], whole["local_ms"], whole["cost"]) == (604_800_000, None, 0)
    assert (tiered["local_ms"], tiered["bucket"]) == (14_400_000, 350e9)
    assert tiered["cost"] == pytest.approx(350e9 / 2**30 * 0.023 + tiered["gets"] / 1e6 * 0.4)
    assert command(*EXAMPLE, "--local", "4h", "--memory-price", "0").code == 0


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("--per-day", "50", "--keep", "7d"), "--per-day takes a number above 0 with a unit"),
        (("--per-day", "50GB", "--keep", "0d"), "--keep takes"),
        (("--per-day", "50GB", "--keep", "4h", "--local", "4h"), "use a shorter --local"),
    ],
)
def test_wrong_inputs_are_explained(words: tuple[str, ...], reason: str) -> None:
    assert reason in failure(2, "size", *words)
