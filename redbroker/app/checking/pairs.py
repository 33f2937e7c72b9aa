"""Pairs this app with the readers and the senders of a topic, and gives each pair its verdict. There is no I/O here.

A deployed version of the app itself counts only while it runs, because only then a rolling deploy lets the two meet.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING

from redbroker.app.checking.deploy_order import advise_reader, advise_sender
from redbroker.app.checking.findings import History, compare_parties, doubt_values, rejects_values
from redbroker.app.checking.keys import compare_keys
from redbroker.app.checking.parties import is_explained
from redbroker.app.checking.renames import find_renamed_events, find_renamed_in_sample
from redbroker.app.checking.results import Result, join_names, name_reader
from redbroker.app.shapes.compare import Finding, decide_verdict

if TYPE_CHECKING:
    from redbroker.app.checking.parties import Party, TopicParties
    from redbroker.app.checking.samples import Sample

VERBS = {"safe": "can read", "breaks": "cannot read", "unknown": "may not be able to read"}


def check_pairs(parties: TopicParties) -> list[Result]:
    """Return a result for each pair. Of the versions of one service, only those with the worst verdict are named."""
    results = []
    if parties.new_sender is not None:
        readers = [reader for reader in parties.readers if not is_spared(reader)]
        results += [_check_as_sender(parties.new_sender, reader, parties) for reader in readers]
    senders = [sender for sender in parties.senders if sender.is_running or not sender.is_own]
    for reader in parties.new_readers:
        results += _check_as_reader(senders, reader, parties)
    return keep_worst(results)


def is_spared(reader: Party) -> bool:
    """Return whether a deployed reader need not read what this app sends."""
    # A job that an old worker cannot call waits for a new one.
    return reader.is_own and (reader.has_functions or not reader.is_running)


def _check_as_sender(sender: Party, reader: Party, parties: TopicParties) -> Result:
    """Return whether a deployed `reader` can read what this app sends, and for a break, how to deploy."""
    old_senders = [party for party in parties.senders if party.is_own]
    findings = compare_parties(sender, reader, History(senders=old_senders, sample=_select_sample(parties)))
    returning_senders = [party for party in parties.senders if party.service == reader.service]
    sends_back = bool(parties.new_readers and returning_senders)
    # If the reader's service also sends here, and this app accepts all of that, the type has only become wider. Then it
    # is no certain break, because this app need not send the new values yet.
    if findings and sends_back and not rejects_values(returning_senders, parties.new_readers):
        findings = doubt_values(findings, sender, "this version does not send that yet")
    findings += compare_keys(sender, reader, parties.sample, old_senders)
    findings += find_renamed_events(old_senders, sender, reader) or find_renamed_in_sample(sender, reader, parties)
    verdict = decide_verdict(findings)
    reader_name = name_reader(reader.group, is_queue=reader.is_queue)
    if reader.is_own or reader.service:
        reader_name += f" ({name_service(reader)})"
    summary = f"{reader_name} {VERBS[verdict]} what this app sends"
    result = Result(verdict, "sender", sender.topic, reader.group, reader.service, summary, tuple(findings))
    if verdict != "breaks":
        return result
    advice = advise_sender(sender, reader, old_senders, is_mutual=reader.is_own or sends_back)
    return replace(result, order=advice.order, steps=advice.steps)


def _select_sample(parties: TopicParties) -> Sample | None:
    """Return the records that this app may have sent without declaring their type, if there can be any."""
    if not any(party.is_own and party.types[0].shape for party in parties.senders):
        return parties.sample
    # It has declared a type, but its later runs may have been too short for that.
    records = takewhile(lambda sent: not is_explained(sent, parties.senders), parties.sample.records)
    return replace(parties.sample, records=list(records), gap="")


def _check_as_reader(senders: Sequence[Party], reader: Party, parties: TopicParties) -> list[Result]:
    """Return a result for each sender. Those with the same break share one summary and one advice."""
    old_readers = [party for party in parties.readers if party.is_own and party.group == reader.group]
    reader_name = name_reader(reader.group, is_queue=reader.is_queue)
    compared = [(sender, _compare_as_reader(sender, reader, old_readers, parties)) for sender in senders]
    results = []
    for sender, findings in compared:
        verdict = decide_verdict(findings)
        summary = f"{reader_name} of this app {VERBS[verdict]} what {name_service(sender)} sends"
        result = Result(verdict, "reader", reader.topic, reader.group, sender.service, summary, tuple(findings))
        if verdict == "breaks":
            alike = [other for other, other_findings in compared if other_findings == findings]
            summary = f"{reader_name} of this app cannot read what {join_names(map(name_service, alike))} can send"
            mutual_senders = [other for other in alike if _is_mutual(other, parties)]
            advice = advise_reader(alike, reader, old_readers, findings, mutual_senders=mutual_senders)
            result = replace(result, summary=summary, order=advice.order, steps=advice.steps)
        results.append(result)
    return results


def _is_mutual(sender: Party, parties: TopicParties) -> bool:
    """Return whether a sender also reads what this app sends."""
    reads_too = any(party.service == sender.service for party in parties.readers)
    return sender.is_own or (reads_too and parties.new_sender is not None)


def _compare_as_reader(
    sender: Party, reader: Party, old_readers: Sequence[Party], parties: TopicParties
) -> list[Finding]:
    """Return what this app, as `reader`, cannot read of a deployed `sender`. `old_readers` are what it replaces."""
    is_mutual = _is_mutual(sender, parties)
    findings = compare_parties(sender, reader, History(readers=old_readers, is_mutual=is_mutual))
    if findings and is_mutual and parties.new_sender is not None:
        returning_readers = [party for party in parties.readers if party.service == sender.service]
        # If the sender's service accepts all that this app sends, the type has only become narrower. Then it is no
        # certain break, because that service may have stopped sending the removed values.
        if not rejects_values([parties.new_sender], returning_readers):
            findings = doubt_values(findings, sender, f"{name_service(sender)} no longer sends that")
    findings += compare_keys(sender, reader, parties.sample)
    findings += find_renamed_events(old_readers, reader, sender)
    return findings


def name_service(party: Party) -> str:
    if party.is_own:
        return "the running version of this app"
    return f"service {party.service}" if party.service else "an unnamed client"


def keep_worst(results: Sequence[Result]) -> list[Result]:
    """Remove repeated results, and the safe ones of a service that has another version with findings."""

    def identify(result: Result) -> tuple[str, str, str]:
        return result.role, result.group, result.service

    unsafe_pairs = {identify(result) for result in results if result.verdict != "safe"}
    kept_results = []
    for result in results:
        is_outranked = result.verdict == "safe" and identify(result) in unsafe_pairs
        if not is_outranked and result not in kept_results:
            kept_results.append(result)
    return kept_results
