"""One call logs a trouble and lists it, and one ends it."""

import logging
from typing import Any

import pytest

from redbroker.base.troubles import LASTING_S, TROUBLES_MAX, Line, Owner, State, TroubleKey, Troubles
from redbroker.client.clock import ManualClock

log = logging.getLogger("redbroker.test")

KEY = TroubleKey(Owner("billing", "orders"), "limit")


def note(troubles: Troubles, key: TroubleKey = KEY, state: State = "stopped", **options: Any) -> None:
    line = Line(log, logging.WARNING, "It waits.")
    troubles.note(key, state, line, reason="no redis://ann:secret@host\nSELECT 1", remedy="Wait.", **options)


def test_a_trouble_is_logged_at_once_and_listed_when_it_lasts(caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    troubles = Troubles(clock.now_s)
    note(troubles, remind_s=LASTING_S)
    note(troubles, remind_s=LASTING_S)
    assert not troubles.list_lasting()
    clock.advance(LASTING_S)
    note(troubles, remind_s=LASTING_S)
    [trouble] = troubles.list_lasting()
    assert (trouble.reason, trouble.age_s, trouble.amount) == ("no redis://***@host", LASTING_S, 3)
    for _ in range(2):
        troubles.end(KEY, Line(log, logging.WARNING, "It continues."))
    assert not troubles.list_lasting()
    assert caplog.messages == ["It waits.", "It waits. (and 1 more like this)", "It continues."]


def test_a_trouble_that_ends_within_its_quiet_time_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    troubles = Troubles(ManualClock().now_s)
    note(troubles, quiet_s=1)
    troubles.end(KEY, Line(log, logging.WARNING, "It continues."))
    assert not caplog.messages


def test_skipped_work_is_listed_at_once_and_outlasts_its_runner_until_its_time_is_over() -> None:
    clock = ManualClock()
    troubles = Troubles(clock.now_s)
    note(troubles, state="skipped", ends_in_s=60)
    note(troubles, KEY._replace(cause="stall"), waited_s=LASTING_S)
    troubles.end_all(lambda key: key.owner == KEY.owner)
    assert [(trouble.state, trouble.ends_in_s) for trouble in troubles.list_lasting()] == [("skipped", 60)]
    clock.advance(60)
    assert not troubles.list_lasting()
    note(troubles, state="skipped", ends_in_s=60)
    assert [(trouble.age_s, trouble.amount) for trouble in troubles.list_lasting()] == [(0, 1)]


def test_parts_are_listed_as_one_and_their_number_is_bounded() -> None:
    troubles = Troubles(ManualClock().now_s)
    for part in range(TROUBLES_MAX + 5):
        troubles.note(KEY._replace(part=part), "stopped", None, reason="", remedy="", count=2, waited_s=LASTING_S)
    assert [trouble.amount for trouble in troubles.list_lasting()] == [2 * TROUBLES_MAX]
