"""Compares what a person has seen with a row of the table. Each function yields what is wrong."""

import re
from collections.abc import Iterator, Mapping, Sequence

from tests.system.incidents.alertmanager import Notification
from tests.system.incidents.large_numbers import Number
from tests.system.incidents.stage import Headline
from tests.system.incidents.table import WAITS, Incident


def check_notifications(incident: Incident, notifications: Sequence[Notification], *, timed: bool) -> Iterator[str]:
    """There is one notification, and the incident is not reported as resolved while it lasts."""
    expected = [("firing", [incident.alert])] if incident.alert else []
    if [(sent.status, sent.alert_names) for sent in notifications] != expected:
        yield f"expected {expected}, but got {notifications}"
    elif timed and notifications and not 0 <= notifications[0].time_s <= incident.alert_within_s:
        yield f"{incident.alert} came after {notifications[0].time_s:.0f} s, not within {incident.alert_within_s} s"


def check_headlines(incident: Incident, headlines: Mapping[int, Headline]) -> Iterator[str]:
    """The headline names the incident in time, in a colour of alarm, and goes on naming it."""
    levels = ("bad", "warn") if incident.alert else ("good", "note")
    for time_s, headline in headlines.items():
        is_right = re.fullmatch(incident.headline, headline.title) and headline.level in levels
        if time_s >= incident.headline_within_s and not is_right:
            yield f"after {time_s} s, the headline is {headline}"


def check_numbers(incident: Incident, numbers: Mapping[str, Number]) -> Iterator[str]:
    """The large numbers show the incident, and raise no false alarm."""
    titles = {name: name.partition(": ")[2] for name in numbers}
    for title in {*incident.numbers, *incident.never_green} - set(titles.values()):
        yield f"no dashboard has the number {title!r}"
    for name, number in numbers.items():
        title = titles[name]
        if expected := incident.numbers.get(title):
            is_in_range = number.value is not None and expected.lowest <= number.value <= expected.highest
            if not is_in_range or number.colour != expected.colour:
                yield f"{name} is {number}, not {expected}"
        elif number.colour == "green" and title in incident.never_green:
            yield f"{name} is {number}, although its source is down"
        elif number.colour in ("orange", "red") and title not in (*WAITS, *incident.consequences):
            yield f"{name} is {number}, which is a false alarm"
