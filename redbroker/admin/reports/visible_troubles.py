"""Removes from the reports of processes the troubles and failures that a reader may not see."""

from typing import TYPE_CHECKING

from redbroker.security.acls import CLUSTER_NAME
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.base.troubles import Trouble
    from redbroker.engine.reports.key_reports import KeyReport
    from redbroker.engine.reports.service_reports import ServiceReport


def select_troubles(facts: ServiceFacts, request: ReportRequest) -> ServiceFacts:
    """Return the facts with what concerns the groups and topics that the reader may describe.

    An error needs the permission to read its topic, because it can contain the values of a record.
    """
    processes = []
    for seen in facts.processes:
        report = seen.report
        troubles = [_select_trouble(trouble, report, request) for trouble in report.troubles]
        failures = [
            share if request.allows(Permission.READ_TOPIC, share.topic) else share._replace(error="")
            for share in report.failures
            if request.sees_group(share.group) and request.sees_topic(share.topic)
        ]
        visible_report = report._replace(troubles=tuple(filter(None, troubles)), failures=tuple(failures))
        processes.append(seen._replace(report=visible_report))
    groups = {}
    for name, group in facts.groups.items():
        key_reports = {member_id: _hide_key_errors(keys, request) for member_id, keys in group.key_reports.items()}
        groups[name] = group._replace(key_reports=key_reports)
    return facts._replace(processes=processes, groups=groups)


def _hide_key_errors(report: KeyReport, request: ReportRequest) -> KeyReport:
    keys = [
        key if request.allows(Permission.READ_TOPIC, key.topic) else key._replace(reason="", cause="", refusal="")
        for key in report.oldest
    ]
    return report._replace(oldest=keys)


def _select_trouble(trouble: Trouble, report: ServiceReport, request: ReportRequest) -> Trouble | None:
    """Return a trouble without the texts that the reader may not know; None if its group or topic is hidden."""
    group, topic, _ = trouble.owner
    if (group and not request.sees_group(group)) or (topic and not request.sees_topic(topic)):
        return None
    topics = [topic] if topic else [flow.topic for flow in report.rates]
    if not all(request.allows(Permission.READ_TOPIC, name) for name in topics):
        return trouble._replace(reason="", remedy="")
    # Why work has stopped can be an error with addresses of Redis, or with the name of another topic.
    may_name_others = trouble.state == "stopped" or not topic
    if may_name_others and not request.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME):
        return trouble._replace(reason="")
    return trouble
