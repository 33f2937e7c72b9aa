"""The dashboard `security`."""

from grafana.panel_types import (
    BAD,
    GOOD,
    NEUTRAL,
    WARNING,
    Colours,
    Column,
    Dashboard,
    Events,
    Link,
    Number,
    Ranking,
    Row,
    Source,
    warning_from,
)
from grafana.panels.shared import INSTANCE, events_per_step, new_events, new_events_by
from grafana.panels.states import State, build_state_column
from grafana.queries import JOB


def audited(event: str) -> str:
    """Return the selector of one kind of event in the audit log."""
    return f'redbroker_audit_events_total{{event="{event}", {INSTANCE}}}'


FAILED_LOGINS = audited("login_failed")
DENIED = audited("denied")
CHANGES = audited("changed")
# Port scanners and load balancers disconnect all the time.
FAILED_HANDSHAKES = f'redbroker_tls_handshakes_total{{result!~"done|disconnected", {INSTANCE}}}'
# A worker whose certificate has expired may not be scraped any more.
EXPIRY = f"last_over_time(redbroker_tls_certificate_expiry_timestamp_seconds{{{INSTANCE}}}[1d])"
DAYS_LEFT = f"floor(({EXPIRY} - time()) / 86400)"
DAYS_LEFT_MIN = 14
SCRAPED = f"up{{{JOB}, {INSTANCE}}}"
ALL_WORKERS = Source(f"{SCRAPED} == 0 or absent({SCRAPED})", "a selected worker is down, or Prometheus knows none")
SEE_AUDIT_LOG = "The audit log says who, and from where."

STATES = [
    State("certificate expired", BAD, f"{DAYS_LEFT} < 0"),
    State("down", BAD, f"{SCRAPED} == 0"),
    State("certificate expires", WARNING, f"{DAYS_LEFT} < {DAYS_LEFT_MIN}"),
    State("logins fail", WARNING, f"{new_events_by(FAILED_LOGINS, 'instance', '5m')} > 0"),
    State("requests denied", WARNING, f"{new_events_by(DENIED, 'instance', '5m')} > 0"),
    State("TLS fails", WARNING, f"{new_events_by(FAILED_HANDSHAKES, 'instance', '5m')} > 0"),
]
WORKERS = Ranking(
    "Workers, the worst first",
    {"instance": "Worker"},
    [
        build_state_column("instance", SCRAPED, STATES),
        Column("Failed logins", "short", new_events_by(FAILED_LOGINS, "instance"), warning_from(1)),
        Column("Denied requests", "short", new_events_by(DENIED, "instance"), warning_from(1)),
        Column("Failed TLS", "short", new_events_by(FAILED_HANDSHAKES, "instance"), warning_from(1)),
        Column("Audited changes", "short", new_events_by(CHANGES, "instance")),
        Column("Certificate ends in", "suffix: days", DAYS_LEFT, Colours(BAD, {0: WARNING, DAYS_LEFT_MIN: GOOD})),
    ],
    source=None,
    empty="Prometheus scrapes no worker in the job redbroker",
    link=Link("security", {"instance": "instance"}),
    description=f"The state is of the last 5 minutes, and the counts are of the time range. {SEE_AUDIT_LOG}",
    height=8,
)

DASHBOARD = Dashboard(
    "Are clients turned away, or does a certificate expire?",
    [
        Number("New failed logins", "short", new_events(FAILED_LOGINS), warning_from(1), ALL_WORKERS),
        Number("New denied requests", "short", new_events(DENIED), warning_from(1), ALL_WORKERS),
        Number("New failed TLS handshakes", "short", new_events(FAILED_HANDSHAKES), warning_from(1), ALL_WORKERS),
        Number("New audited changes", "short", new_events(CHANGES), NEUTRAL, ALL_WORKERS),
        WORKERS,
    ],
    [
        Row(
            "The selected workers",
            [
                Events("Failed logins", {"{{instance}}": events_per_step(FAILED_LOGINS, "instance")}, SEE_AUDIT_LOG),
                Events("Denied requests", {"{{instance}}": events_per_step(DENIED, "instance")}, SEE_AUDIT_LOG),
                Events("Audited changes", {"{{instance}}": events_per_step(CHANGES, "instance")}, SEE_AUDIT_LOG),
            ],
        ),
        Row(
            "TLS",
            [Events("Failed TLS handshakes", {"{{result}}": events_per_step(FAILED_HANDSHAKES, "result")})],
            is_folded=True,
        ),
    ],
)
