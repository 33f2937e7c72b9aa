"""Retry topics are folded into their topic and group, and no lag and no other topic gets lost."""

import random
from collections import Counter

import pytest

from redbroker.admin.folding import Reader, find_retry_topics, fold_lag_rows
from redbroker.admin.reports.lag import LagRow
from redbroker.base.retry_topics import choose_retry_topic, format_group_retry_topic

GROUPS = ("billing", "shop.mails", "<b>é", "g" * 240)
TOPICS = ("orders", "orders.eu", "t" * 240)
OWN_TOPICS = ("uploads.retry-1", "orders.retry-1", "orders.deleted.retry-1", "orders.billing.retry-x")


def build_row(group: str, topic: str | None, lag: int) -> LagRow:
    return {
        "group": group,
        "state": "Stable",
        "topic": topic,
        "lag": lag,
        "lag_s": float(lag),
        "error": None,
        "due": lag,
        "due_s": float(lag),
        "not_due": None,
        "done": 0,
    }


@pytest.mark.parametrize("seed", range(30))
def test_each_record_counts_once_in_the_row_of_its_original_topic(seed: int) -> None:
    draw = random.Random(seed)
    rows = [build_row("idle", None, 0)]
    lags: dict[tuple[str, str | None], list[int]] = {("idle", None): [0]}  # the first is that of the topic itself
    for group in GROUPS:
        for topic in draw.sample(TOPICS + OWN_TOPICS, 4):
            names = [topic]
            if topic in TOPICS:
                name_retry_topic = draw.choice([choose_retry_topic, format_group_retry_topic])
                names += [name_retry_topic(topic, group, attempt) for attempt in range(draw.randrange(4))]
            lags[group, topic] = [draw.randrange(50) for _ in names]
            rows += [build_row(group, name, lag) for name, lag in zip(names, lags[group, topic], strict=True)]
    draw.shuffle(rows)

    folded_rows = fold_lag_rows(rows)

    assert Counter((row["group"], row["topic"]) for row in folded_rows) == Counter(list(lags))
    for row in folded_rows:
        parts = lags[row["group"], row["topic"]]
        assert (row["lag"], row["lag_s"], row["in_retries"] or 0) == (sum(parts), max(parts), sum(parts[1:]))
    sums = [row["lag"] or 0 for row in folded_rows]
    assert sums == sorted(sums, reverse=True)


def test_a_group_that_reads_the_retry_topic_of_another_keeps_its_row() -> None:
    retry_topic = "orders.billing.retry-1"
    rows = [build_row(group, topic, 1) for group in ("audit", "billing") for topic in ("orders", retry_topic)]
    lags = [(row["group"], row["topic"], row["lag"]) for row in fold_lag_rows(rows)]
    assert lags == [("billing", "orders", 2), ("audit", "orders", 1), ("audit", retry_topic, 1)]


def test_an_error_of_a_retry_topic_makes_the_sum_unknown() -> None:
    unreadable: LagRow = {**build_row("billing", "orders.billing.retry-1", 0), "lag": None, "error": "no reply"}
    [row] = fold_lag_rows([build_row("billing", "orders", 3), unreadable])
    assert (row["lag"], row["lag_s"], row["error"]) == (None, None, "orders.billing.retry-1: no reply")


def test_nothing_is_folded_into_a_retry_topic() -> None:
    topics = ["orders", "orders.billing.retry-1", "orders.billing.retry-1.billing.retry-1"]
    readers = [Reader("billing", topic) for topic in topics]
    assert find_retry_topics(topics, readers) == {"orders.billing.retry-1": Reader("billing", "orders")}
