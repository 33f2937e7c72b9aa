"""Queries of the list of problems, which the controller exports (redbroker/broker/metrics/problem_series.py)."""

PRESSING = "critical|warning"
KNOWN = '(redbroker_problems_age_seconds unless on (instance) redbroker_problem{kind="unknown"})'
"""It has a result while a worker exports the complete list."""
LATE_KINDS = "stopped|stuck|behind"
LATE_WORK = f"{LATE_KINDS}|crashed|crash_loop|outage|waiting_keys"
"""With the kinds that explain a lag, which the list then has in its place. They can also occur without a lag."""


def select(kinds: str, where: str = "", severities: str = PRESSING) -> str:
    """Return the selector of the problems of these kinds. By default, it has only those that need a person."""
    matchers = filter(None, [f'kind=~"{kinds}"', f'severity=~"{severities}"', where])
    return f"redbroker_problem{{{', '.join(matchers)}}}"


def reduce(series: str, by: str, name_as: str = "") -> str:
    """Return the query for these problems with only the labels `by`. `name_as` is one that gets the subject's name."""
    if name_as:
        series = f'label_replace({series}, "{name_as}", "$1", "name", "(.+)")'
    return f"max by ({by}) ({series})"


def by_node(selector: str) -> str:
    """Return the query for the Redis masters that have these problems."""
    return reduce(selector, "node", name_as="node")


def select_firing(alert: str) -> str:
    """Return the selector of an alert while it fires."""
    return f'ALERTS{{alertname="{alert}", alertstate="firing"}}'


def hold(alert: str, selector: str, by: str, name_as: str = "", *, is_slow: bool = False) -> str:
    """Return the query of an alert that stands as long as these problems.

    While the list is not known, as in a change of the controller, an alert that fires goes on for up to an hour.
    One that `is_slow` also goes on waiting, so that a restart of the workers does not begin its wait again.
    """
    earlier = reduce(f"last_over_time({selector}[1h])", by, name_as)
    has_begun = f'ALERTS{{alertname="{alert}"}}' if is_slow else select_firing(alert)
    return f"({reduce(selector, by, name_as)} or {earlier} and on ({by}) {has_begun} unless on () {KNOWN})"


def hold_and_repeat(alert: str, selector: str, by: str, name_as: str = "") -> str:
    """Return `hold`, and a second series with `again="true"` if the count grows after ten minutes without growth.

    Such a problem can stand for days, and Alertmanager sends nothing if only a value changes.
    """
    now = reduce(selector, by, name_as)
    before = reduce(f"last_over_time({selector}[2m] offset 10m)", by, name_as)
    long_before = reduce(f"last_over_time({selector}[2m] offset 20m)", by, name_as)
    again = f'label_replace({now} > ({before} <= {long_before}), "again", "true", "", "")'
    return f"({hold(alert, selector, by, name_as)} or {again})"


def recall(kinds: str) -> str:
    """Return the query for the problems of the last 15 minutes, also those that were repaired or dismissed since.

    A counter of a process shows an event for ten minutes. It needs no alert of its own if the list has had that event.
    """
    return f'last_over_time(redbroker_problem{{kind=~"{kinds}"}}[15m])'
