"""Finds a type of event that gets a new tag. Nothing fails then: a group with `on` silently skips it.

The rule is that for a field: to drop a name that the other side has, and also add one that it lacks, may be a rename.
"""

from collections.abc import Iterable, Sequence, Set
from typing import TYPE_CHECKING

from redbroker.app.checking.findings import select_matching
from redbroker.app.checking.results import join_names
from redbroker.app.shapes.compare import Finding

if TYPE_CHECKING:
    from redbroker.app.checking.parties import Party, TopicParties

ONE_BY_ONE = "If that is no rename, deploy the two changes one after the other"


def find_renamed(old: Set[str], new: Set[str], other: Set[str]) -> dict[str, str]:
    """Return each name that `new` drops although the `other` side has it, with words for those that may replace it."""
    added_names = sorted(new - old - other)
    if not added_names:
        return {}
    return dict.fromkeys(sorted((old & other) - new), join_names(added_names, "or"))


def list_tags(parties: Iterable[Party]) -> set[str]:
    """Return the tags of the events that these parties send or handle. A job function is never skipped."""
    return set[str]().union(*(party.tags for party in parties if not party.has_functions))


def find_renamed_events(old: Sequence[Party], new: Party, other: Party) -> list[Finding]:
    """Return the types of `other` that may have another tag in `new`, which replaces the deployed versions `old`."""
    new_tags = list_tags([new])
    renamed = find_renamed(list_tags(old), new_tags, list_tags([other]))
    findings = []
    for known in other.types:
        has_namesake = new_tags.isdisjoint(known.tags) and select_matching(known, [new])
        if has_namesake:  # these two are compared, which shows the new tag
            continue
        for tag in renamed.keys() & known.tags:
            if new.group:
                sentence = f"is no longer handled, and the new tag {renamed[tag]} is not sent"
            else:
                sentence = f"is no longer sent, and the new tag {renamed[tag]} is skipped"
            findings.append(Finding(known.name, "renamed", f"{sentence}. {ONE_BY_ONE}", {known.tag_field: tag}))
    return findings


def find_renamed_in_sample(sender: Party, reader: Party, parties: TopicParties) -> list[Finding]:
    """Return the types that this app may have renamed, if only the newest records show what it has sent so far."""
    tag_field = reader.types[0].tag_field
    records = parties.unexplained_records
    sent_tags = {str(sent.value.get(tag_field)) for sent in records if isinstance(sent.value, dict)}
    findings = []
    for tag, new_tags in find_renamed(sent_tags, list_tags([sender]), list_tags([reader])).items():
        sentence = f"is in the newest records, and this app sends {new_tags}, which is skipped. It may be a rename"
        findings.append(Finding(tag, "unknown", sentence))
    return findings
