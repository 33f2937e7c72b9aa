"""Names the copies of records that an erasure cannot reach."""

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.erasure.places import Place, list_declared
from redbroker.admin.reports.topics import load_reading_applications
from redbroker.base.retry_topics import RETRY_TOPIC
from redbroker.engine.keys import MetaKeys
from redbroker.engine.reports.declarations import load_manifests, load_sends

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.engine import Engine
    from redbroker.engine.reports.service_reports import ServiceReport

ALWAYS = (
    "What consumers have stored or logged, such as the rows of their databases, and copies in other clusters.",
    "Backups, and the files of Redis until it rewrites them. For that, run BGREWRITEAOF and BGSAVE on each server.",
)


async def describe_unreached(
    engine: Engine,
    extensions: AdminExtensions,
    caller: Caller,
    services: Sequence[ServiceReport],
    places: Sequence[Place],
) -> list[str]:
    """Return a sentence for each kind of copy. It names only the topics and applications that the caller may see."""
    topic = places[0].topic
    sentences = []
    applications = await load_reading_applications(engine, extensions, topic.name)
    if applications:
        names = _join_visible({application.name for application in applications}, caller.sees_group)
        sentences.append(
            f"The state, internal topics and results of stream applications: {names}. `redbroker streams reset` builds"
            " the state anew."
        )
    searched_topics = {place.topic.name for place in places}
    if written_topics := await _load_written_topics(engine, topic.name, services) - searched_topics:
        names = _join_visible(written_topics, caller.sees_topic)
        sentences.append(f"The topics to which the readers of {topic.name} send: {names}. Erase the key there, too.")
    sentences.append(_describe_unsearched(places, caller.sees_topic))
    witnessed = MetaKeys(engine.settings.key_prefix).witnessed
    if await engine.storage.call(witnessed, "ZSCORE", witnessed, topic.hex) is not None:
        sentences.append(
            f"The tables of an outbox that sends to {topic.name}. Events in redbroker_outbox are still sent. Those in"
            " redbroker_sent stay until the service has run for another hour. To remove them now, run this in its"
            f" database, with your key: DELETE FROM redbroker_sent WHERE topic = '{topic.name}' AND key = 'KEY';"
            " in SQLite, write CAST('KEY' AS BLOB)."
        )
    if topic.mirrored_id:
        sentences.append(f"The Kafka cluster from which a mirror has copied {topic.name}.")
    if topic.tiered:
        sentences.append("Old versions and backups of the objects in the bucket.")
    return [*sentences, *ALWAYS]


def _describe_unsearched(places: Sequence[Place], is_visible: Callable[[str], bool]) -> str:
    """Say where dead letters were searched. A topic of them can have any name, so the list may lack one."""
    names = {place.topic.name for place in places if place.kind == "dead_letters"}
    searched = _join_visible(names, is_visible) or "none"
    return f"Dead letters in a topic that was not recognised as theirs. Erase the key there, too. Searched: {searched}."


async def _load_written_topics(engine: Engine, topic: str, services: Sequence[ServiceReport]) -> set[str]:
    """Return the other topics to which the services send that read a topic, except for retries and dead letters.

    A report has only what one process has done since its start. Declarations outlast it, but only apps store them.
    """
    manifests = [seen.manifest for seen in await load_manifests(engine.activity) if seen.manifest.reads(topic)]
    readers = {manifest.service for manifest in manifests}
    names = {send.topic for send in await load_sends(engine.activity) if send.service in readers}
    for manifest in manifests:
        names |= {entry.topic for entry in manifest.entries if entry.role == "send" and entry.evidence}
    for service in services:
        if any(flow.group and flow.topic == topic for flow in service.rates):
            names |= {flow.topic for flow in service.rates if not flow.group}
    return {name for name in names - {topic} - list_declared(services) if not RETRY_TOPIC.fullmatch(name)}


def _join_visible(names: Collection[str], is_visible: Callable[[str], bool]) -> str:
    words = sorted(filter(is_visible, names))
    if len(words) < len(names):
        words.append("some that you may not see")
    return ", ".join(words)
