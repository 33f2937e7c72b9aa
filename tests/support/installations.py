"""Puts the series of a test for promtool into several installations that share a Prometheus."""

import re
from collections.abc import Mapping

PRODUCTION = 'cluster="eu", namespace="production"'
OTHER_CLUSTER = 'cluster="us", namespace="production"'
INSTALLATIONS = (PRODUCTION, OTHER_CLUSTER)
SHOP = 'cluster="us", namespace="shop"'
HAD_WORKERS = {"redbroker_worker_info": "1 stale"}
HEALTHY = {
    'up{job="redbroker", instance="a"}': "1x1500",
    'redbroker_problems_age_seconds{instance="a"}': "1x1500",
    'redbroker_workers_missing{instance="a"}': "0x1500",
}
BROKEN = {
    'redbroker_redis_node_up{node="a"}': "0x1500",
    'redbroker_problem{kind="redis_down", severity="critical", name="a"}': "1x1500",
    'redbroker_problem{kind="records_lost", severity="critical"}': "1+1x1500",
    'redbroker_problem{kind="redis_lost_data", severity="critical", subject="cluster"}': "1x1500",
    'redbroker_problem{kind="dead_letters", severity="warning", name="t.dlq", group="g", topic="t"}': "1x1500",
    'redbroker_share_waiting_seconds{group="g"}': "1x1500",
}
"""Trouble that would hide alerts of other installations, if the rules mixed them."""


def add_labels(series: str, labels: str) -> str:
    name, _, own_labels = series.removesuffix("}").partition("{")
    return f"{name}{{{', '.join(filter(None, [labels, own_labels]))}}}"


def place(series: Mapping[str, str], workers: str, services: str = "") -> dict[str, str]:
    """Return the series with the labels of their targets. By default, services have those of the workers."""
    placed = {}
    for name, values in (HAD_WORKERS | dict(series)).items():
        is_of_service = re.search("redbroker_client_|redbroker_streams_|redbroker-apps", name)
        placed[add_labels(name, services if services and is_of_service else workers)] = values
    return placed


def share_prometheus(series: Mapping[str, str]) -> dict[str, str]:
    """Return the series once for each of `INSTALLATIONS`.

    One has neighbours in the namespaces `healthy` and `broken`. The other is alone in its cluster, and its services
    have a namespace of their own.
    """
    return {
        **place(series, PRODUCTION),
        **place(HEALTHY, 'cluster="eu", namespace="healthy"'),
        **place(BROKEN, 'cluster="eu", namespace="broken"'),
        **place(series, OTHER_CLUSTER, services=SHOP),
    }
