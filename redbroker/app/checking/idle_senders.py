"""Judges the apps that declare a topic and have not sent there yet, but can at any time. There is no I/O here.

Each reader declares its topic, too. So they count only for types that no known sender has, and never as a break.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from redbroker.app.checking.findings import History, compare_parties, remove_repeats
from redbroker.app.checking.keys import compare_keys
from redbroker.app.checking.pairs import VERBS, is_spared, name_service
from redbroker.app.checking.parties import is_explained
from redbroker.app.checking.renames import find_renamed_events
from redbroker.app.checking.results import Result, name_reader
from redbroker.app.shapes.compare import Finding

if TYPE_CHECKING:
    from redbroker.app.checking.parties import Party, TopicParties
    from redbroker.app.declarations.listing import Declaration


def check_idle_senders(parties: TopicParties) -> Iterator[Result]:
    """Yield an unknown result for each pair that would not be safe if its sender began to send.

    An idle sender declares the topic, but has not been seen to send there. This app is checked first as the reader of
    such senders, and then as one of them, against the deployed readers.
    """
    own_types = parties.new_sender or parties.new_idle_sender
    for reader in parties.new_readers:
        old_readers = [party for party in parties.readers if party.is_own and party.group == reader.group]
        name = name_reader(reader.group, is_queue=reader.is_queue)
        for sender in parties.idle_senders:
            history = History(readers=old_readers, is_mutual=sender.is_own)
            if findings := _compare_unsent_types(
                sender, reader, history, parties, counterparts=[own_types] if own_types else []
            ):
                service = name_service(sender)
                summary = f"{name} of this app {VERBS['unknown']} what {service} can send, though it has not so far"
                doubts = _downgrade_breaks(findings, f"{service} does not send that")
                yield Result("unknown", "reader", reader.topic, reader.group, sender.service, summary, doubts)
    if parties.new_idle_sender is None:
        return
    old_senders = [party for party in parties.idle_senders if party.is_own]
    for reader in parties.readers:
        if is_spared(reader):
            continue
        history = History(senders=old_senders)
        if findings := _compare_unsent_types(
            parties.new_idle_sender, reader, history, parties, counterparts=old_senders
        ):
            name = name_reader(reader.group, is_queue=reader.is_queue)
            summary = f"{name} ({name_service(reader)}) {VERBS['unknown']} what this app can send"
            doubts = _downgrade_breaks(findings, "this version does not send that during the deploy")
            yield Result("unknown", "sender", reader.topic, reader.group, reader.service, summary, doubts)


def _compare_unsent_types(
    sender: Party, reader: Party, history: History, parties: TopicParties, counterparts: Sequence[Party]
) -> list[Finding]:
    """Return the findings for those types of an idle `sender` that no active sender has.

    `counterparts` are versions of this app as a sender. If one has the same shape, the type is unchanged, so only its
    breaks are reported.
    """
    unsent_types = [sent for sent in sender.types if not _has_known_sender(sent, parties)]
    if not unsent_types:
        return []
    findings = find_renamed_events(history.senders, sender, reader)
    findings += find_renamed_events(history.readers, reader, replace(sender, types=unsent_types))
    if sender.is_own or reader.is_own:  # another reader may well read the keys as `str` or `bytes`
        findings += [finding for finding in compare_keys(sender, reader, parties.sample) if finding.is_break]
    for sent in unsent_types:
        sent_findings = compare_parties(replace(sender, types=[sent]), reader, history)
        if sent_findings and _has_shape(counterparts, sent):
            sent_findings = [finding for finding in sent_findings if finding.is_break]
        findings += sent_findings
    return remove_repeats(findings)


def _has_shape(parties: Sequence[Party], sent: Declaration) -> bool:
    """Return whether one of the parties has a type with the same shape. It is most likely one with the same name."""
    namesakes = (other for party in parties for other in party.select_by_name(sent.name))
    all_types = (other for party in parties for other in party.types)
    return any(other.shape == sent.shape for other in chain(namesakes, all_types))


def _has_known_sender(sent: Declaration, parties: TopicParties) -> bool:
    """Return whether a sender that counts declares a type, or the newest records show one without stored types."""
    senders = [party for party in parties.senders if party.is_running or not party.is_own]
    if any(sender.select_by_tags(sent.tags) if sent.tags else sender.types for sender in senders):
        return True
    return any(not is_explained(record, parties.senders) for record in parties.sample.select(sent))


def _downgrade_breaks(findings: Sequence[Finding], condition: str) -> tuple[Finding, ...]:
    """Return the findings, with each break turned into an unknown one that is safe only under `condition`."""
    doubts = []
    for finding in findings:
        if finding.is_break:
            finding = Finding(finding.path, "unknown", f"{finding.sentence}. That is safe only if {condition}")
        doubts.append(finding)
    return tuple(doubts)
