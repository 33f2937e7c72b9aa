"""Asks the cluster about the topics of an app, and collects the results."""

from typing import TYPE_CHECKING

from redbroker.admin.client import make_cluster
from redbroker.admin.reports import catalog
from redbroker.app.checking.backlog import (
    Backlog,
    decode_group_backlog,
    decode_outbox,
    decode_stream_backlog,
    load_outbox,
)
from redbroker.app.checking.backlog_verdict import judge_backlog
from redbroker.app.checking.disclosure import Disclosure
from redbroker.app.checking.history import check_histories
from redbroker.app.checking.idle_senders import check_idle_senders
from redbroker.app.checking.pairs import check_pairs
from redbroker.app.checking.parties import TopicParties, find_parties
from redbroker.app.checking.replies import Code, check_replies
from redbroker.app.checking.results import Result
from redbroker.app.checking.sample_verdict import judge_sample
from redbroker.app.checking.samples import load_sample
from redbroker.app.declarations.listing import Declaration, iterate_declarations
from redbroker.app.shapes.compare import Finding
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.connection import Connection
from redbroker.app.wiring.jobs import decode_queue_backlog
from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.declarations import DeclarationsReport
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.settings.config import Settings

ON_APACHE_KAFKA = "Apache Kafka does not store the types of services"
HIDDEN_GROUPS = "this login may describe only some groups, so others may read the topic, too"


async def check_app(
    declared: Declarations, service: str, settings: Settings, records_max: int, *, shows_values: bool = False
) -> list[Result]:
    """Return the results for all topics and queues of an app. Raises KafkaError if the cluster cannot be asked.

    It compares the app's types with those that deployed services have stored. It also decodes the records that wait,
    and the newest ones that match no stored type. A topic without another known user gets a result that says so.
    Results contain nothing of a record but its position, unless `shows_values` is set.
    """
    declarations = list(iterate_declarations(declared))
    disclosure = Disclosure(declarations, shows_values=shows_values)
    connection = Connection(settings, client_id=declared.config.client_id)
    connection.api = "command"  # so it does not publish its settings, as the process of a service does
    connection.logs_risks = False
    declared.sender.schemas.start(settings, connection._troubles, under_test=False)
    async with connection:
        cluster = make_cluster(connection, ADMIN_EXTENSIONS)
        await cluster.reload_topics()
        results, parties_by_topic = await _compare_types(cluster, declared, declarations, service)
        for backlog in await _decode_backlogs(cluster, declared, records_max):
            parties = parties_by_topic.get(backlog.topic)
            results.append(judge_backlog(backlog, parties, disclosure))
            if parties is not None and (sample_result := judge_sample(backlog, parties, disclosure)):
                results.append(sample_result)
        results += await check_histories(cluster, declared)
    paired_topics = {result.topic for result in results if result.role != "backlog"}
    for topic in parties_by_topic.keys() - paired_topics:
        is_read = bool(parties_by_topic[topic].new_readers)
        results.insert(0, _build_unpaired(topic, "no other service is known to use it", is_read=is_read))
    return sorted(results, key=lambda result: result.topic)


async def _compare_types(
    cluster: Cluster, declared: Declarations, declarations: Sequence[Declaration], service: str
) -> tuple[list[Result], dict[str, TopicParties]]:
    """Compare the app's types with those that deployed services have stored in the cluster, topic by topic.

    Return a result for each pair of a sender and a reader, and the senders and readers of each topic that was compared.
    """
    declarations_by_topic: dict[str, list[Declaration]] = {}
    for declaration in declarations:
        declarations_by_topic.setdefault(declaration.topic, []).append(declaration)
    topics = sorted(declarations_by_topic)
    report = await _load_declarations(cluster, topics)
    results = []
    parties_by_topic = {}
    for topic in topics:
        is_read = any(declaration.group for declaration in declarations_by_topic[topic])
        if isinstance(report, str):  # it is the reason why the stored types cannot be loaded
            results.append(_build_unknown(topic, report, is_read=is_read))
            continue
        if topic not in report["topics"]:
            results.append(await _explain_missing(cluster, topic, is_read=is_read))
            continue
        subscriptions = [subscription for subscription in declared.subscriptions if subscription.topic.name == topic]
        former_groups = [subscription.formerly for subscription in subscriptions if subscription.formerly]
        parties = find_parties(topic, service, declarations_by_topic[topic], former_groups, report)
        queue = declared.queues.get(topic)
        parties.sample = await load_sample(cluster, queue.options.topics if queue else [topic])
        parties_by_topic[topic] = parties
        pair_results = [*check_pairs(parties), *check_idle_senders(parties)]
        if queue is not None:
            pair_results += check_replies(parties, Code(queue.result_type, declared.module_name))
        if parties.new_sender is not None and not report["sees_all_groups"]:
            pair_results.append(_build_unknown(topic, HIDDEN_GROUPS, is_read=False))
        results += pair_results
    return results, parties_by_topic


async def _load_declarations(cluster: Cluster, topics: Sequence[str]) -> DeclarationsReport | str:
    """Return the report about these topics, or why this cluster has none."""
    from redbroker.admin.remote.on_kafka import OnKafka

    if isinstance(cluster, OnKafka):
        return ON_APACHE_KAFKA
    return await cluster.load_report(catalog.DECLARATIONS, topics=",".join(topics))


async def _explain_missing(cluster: Cluster, topic: str, *, is_read: bool) -> Result:
    """Return the result for a topic that the report lacks: it does not exist, or the login may not know."""
    try:
        await cluster.find_topic(topic)
    except KafkaError as error:
        if error.code is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
            raise
        return _build_unknown(topic, "this login may not describe the topic", is_read=is_read)
    return _build_unpaired(topic, "it does not exist yet", is_read=is_read)


def _build_unpaired(topic: str, summary: str, *, is_read: bool) -> Result:
    return Result("safe", "reader" if is_read else "sender", topic, group="", service="", summary=summary)


def _build_unknown(topic: str, reason: str, *, is_read: bool) -> Result:
    return Result(
        verdict="unknown",
        role="reader" if is_read else "sender",
        topic=topic,
        group="",
        service="",
        summary="other services may use it",
        findings=(Finding("Their types", "unknown", f"are not known: {reason}"),),
    )


async def _decode_backlogs(cluster: Cluster, declared: Declarations, records_max: int) -> list[Backlog]:
    """Decode what waits for each subscription, each queue with functions, and each declared source of streams."""
    outbox = await load_outbox(declared, records_max)  # first, because its rows move to the cluster
    backlogs = []
    for subscription in declared.subscriptions:
        backlog = await decode_group_backlog(cluster, declared, subscription, records_max)
        backlogs.append(backlog)
    for queue in declared.queues.values():
        if queue.workers:
            backlog = await decode_queue_backlog(cluster, queue, records_max)
            backlogs.append(backlog)
    if declared.streams is not None:
        sources, _ = declared.streams.list_outer_topics()
        for name in sorted(declared.topics.keys() & sources):
            topic = declared.topics[name]
            backlogs.append(await decode_stream_backlog(cluster, topic, declared.application_id, records_max))
    if outbox is not None:
        for backlog in backlogs:
            topics = declared.queues[backlog.topic].options.topics if backlog.is_queue else [backlog.topic]
            decode_outbox(backlog, outbox, topics)
    return backlogs
