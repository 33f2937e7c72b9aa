"""The checker of tests/support/outbox_chain finds each kind of wrong history, and its plans have what it needs."""

import pytest

from tests.support.outbox_chain.checker import Row, find_violations
from tests.support.outbox_chain.plans import Block, draw_transactions, find_rolled_back


def parse_rows(text: str) -> list[Row]:
    """Return the rows of a string such as `a1 b2`, which has a key and a number for each."""
    return [Row(word[0], int(word[1:])) for word in text.split()]


@pytest.mark.parametrize("effects", ["a3 b2 a1 b4", "b2 b4 a3 a1"])
def test_different_keys_have_no_order(effects: str) -> None:
    assert find_violations(parse_rows("a3 b2 a1 b4"), {9}, {"mails": parse_rows(effects)}) == []


@pytest.mark.parametrize(
    ("effects", "violations"),
    [
        ("a1 b2 a4", ["3 of a is lost"]),
        ("a1 b2 a3", ["4 of a is lost"]),
        ("a1 a3 a4", ["2 of b is lost"]),
        ("a1 a1 b2 a3 a4", ["1 of a is there 2 times"]),
        ("a1 b2 a3 a4 a1", ["1 of a is there 2 times"]),
        ("a1 b2 a3 a3", ["3 of a is there 2 times", "4 of a is lost"]),
        ("a3 b2 a1 a4", ["1 of a comes after 3"]),
        ("a4 a1 b2 a3", ["1 of a comes after 4", "3 of a comes after 4"]),
        ("a1 b2 a9 a3 a4", ["9 of a was rolled back"]),
        ("a1 b2 a3 a4 a7", ["7 of a was never committed"]),
        ("a1 a2 a3 a4", ["2 of b is lost", "2 of a was never committed"]),
    ],
)
def test_a_wrong_history_is_found_in_the_last_service(effects: str, violations: list[str]) -> None:
    orders = parse_rows("a1 b2 a3 a4")
    effects_by_table = {"invoices": orders, "mails": parse_rows(effects)}
    assert find_violations(orders, {9}, effects_by_table) == [f"mails: {violation}" for violation in violations]


def test_a_rolled_back_event_is_found_although_the_driver_has_kept_its_order() -> None:
    rows = parse_rows("a1 a9")
    assert find_violations(rows, {9}, {"mails": rows}) == ["mails: 9 of a was rolled back"]


def test_a_run_without_commits_does_not_pass() -> None:
    assert find_violations([], {9}, {"mails": []}) == ["no order was committed, so the run shows nothing"]


def test_a_rollback_includes_the_savepoints_within_it() -> None:
    first, second, third, fourth = parse_rows("a1 a2 a3 a4")
    rolled_back_savepoint = Block((second, Block((third,))), rolls_back=True)
    assert list(find_rolled_back(Block((first, rolled_back_savepoint, Block((fourth,)))))) == [2, 3]


def test_the_quick_run_has_long_transactions_and_both_kinds_of_rollback() -> None:
    transactions = draw_transactions(seed=0, writer=2)
    assert any(block.open_s and not block.rolls_back for block in transactions)
    assert any(block.rolls_back for block in transactions)
    assert any(list(find_rolled_back(block)) for block in transactions if not block.rolls_back)
