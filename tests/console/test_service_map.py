"""The picture of any system loses no link, has no cycle, and does not depend on rates or states."""

from graphlib import TopologicalSorter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.admin.reports.services import LinkRow
from redbroker.console.service_map import COLUMNS_MAX, Arrow, Picture, count_columns, draw_all, draw_service
from tests.support.service_maps import build_company, build_report, build_shop, build_tangle, reads, writes

pytestmark = pytest.mark.slow


USES = st.sets(st.tuples(st.sampled_from("abcdef"), st.integers(0, 40), st.booleans()), min_size=1, max_size=80)
"""A service, the number of a topic, and whether it reads."""


def build_links(uses: set[tuple[str, int, bool]]) -> list[LinkRow]:
    return [(reads if is_reader else writes)(service, f"t{number}") for service, number, is_reader in sorted(uses)]


def describe(arrow: Arrow) -> str:
    head = {"right": "->", "left": "<-", "both": "<->"}[arrow.heads]
    return f"{','.join(arrow.left.names)} {head} {','.join(arrow.right.names)}"


def find_talking_services(picture: Picture) -> set[tuple[str, str]]:
    """Return who sends to whom, as a reader of the picture would find it."""
    flows = [
        (arrow.right, arrow.left) if arrow.heads == "left" else (arrow.left, arrow.right) for arrow in picture.arrows
    ]
    pairs = set()
    for source, target in flows:
        if source.kind == "service":
            readers = [target] if target.kind == "service" else [end for start, end in flows if start == target]
            pairs |= {(source.names[0], reader.names[0]) for reader in readers}
    return {(writer, reader) for writer, reader in pairs if writer != reader}


def test_a_cycle_begins_where_the_work_begins() -> None:
    assert sorted(map(describe, draw_all(build_shop()).arrows)) == [
        "billing -> payments",
        "orders -> placed",
        "orders <- payments",
        "payments -> shipping",
        "placed -> billing",
        "reminders <-> orders",
    ]


def test_the_focus_has_writers_at_its_left_and_readers_at_its_right() -> None:
    picture = draw_service(build_shop(), "billing")
    assert [box.side for box in picture.boxes if box.names == ("orders",)] == ["reads", "writes"]
    assert {arrow.heads for arrow in picture.arrows} == {"right"}


def test_many_topics_with_the_same_services_share_a_box_with_their_sum_and_their_worst_state() -> None:
    links = [writes("orders", f"t{number}", 2.0) for number in range(20)]
    links += [reads("billing", f"t{number}", 1.0, open_dead_letters=int(number == 7)) for number in range(20)]
    picture = draw_all(build_report(links))
    assert [len(box.names) for box in picture.boxes] == [1, 1, 20]
    assert [(arrow.records_per_s, arrow.worst_link["problem"]) for arrow in picture.arrows] == [
        (40.0, None),
        (20.0, "dead_letters"),
    ]


def test_a_company_has_only_the_boxes_of_its_services() -> None:
    report = build_company()
    assert (len(report["services"]), len(report["topics"])) == (30, 200)
    assert [box.kind for box in draw_all(report).boxes] == ["service"] * 30


def test_a_tangle_fits_on_a_screen_and_its_arrows_keep_their_direction() -> None:
    report = build_tangle()
    writers = {link["topic"]: link["service"] for link in report["links"] if link["direction"] == "writes"}
    pairs = {(writers[link["topic"]], link["service"]) for link in report["links"]}
    picture = draw_all(report)
    assert count_columns(picture) <= COLUMNS_MAX
    assert find_talking_services(picture) == {(writer, reader) for writer, reader in pairs if writer != reader}


@given(USES)
def test_a_picture_shows_who_sends_to_whom_without_a_cycle(uses: set[tuple[str, int, bool]]) -> None:
    report = build_report(build_links(uses))
    expected = {
        (writer, reader)
        for writer, written, writer_reads in uses
        for reader, read, reader_reads in uses
        if written == read and reader_reads and not writer_reads and writer != reader
    }
    focus = report["services"][0]["name"]
    assert find_talking_services(draw_all(report)) == expected
    focused_pairs = find_talking_services(draw_service(report, focus))
    assert {pair for pair in expected if focus in pair} <= focused_pairs <= expected

    for picture in (draw_all(report), draw_service(report, focus)):
        ids = [*(box.id for box in picture.boxes), *(arrow.id for arrow in picture.arrows)]
        assert len(set(ids)) == len(ids)
        sorter = TopologicalSorter[str]()
        for arrow in picture.arrows:
            sorter.add(arrow.right.id, arrow.left.id)
        sorter.prepare()  # raises if there is a cycle


@given(USES)
def test_rates_and_states_change_no_box_and_no_arrow(uses: set[tuple[str, int, bool]]) -> None:
    links = build_links(uses)
    before = draw_all(build_report(links))
    for link in links[::2]:
        link.update({"records_per_s": None, "health": "lags"})
    after = draw_all(build_report(links))
    assert after.boxes == before.boxes
    assert [arrow.id for arrow in after.arrows] == [arrow.id for arrow in before.arrows]
