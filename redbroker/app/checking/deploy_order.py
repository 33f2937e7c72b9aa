"""Says in which order to deploy, so that a break does not happen. It also gives the steps."""

from collections.abc import Sequence
from typing import NamedTuple

from redbroker.app.checking.changed_fields import ChangedFields, find_changed_fields
from redbroker.app.checking.findings import select_matching
from redbroker.app.checking.keys import KEY, compare_keys
from redbroker.app.checking.parties import Party, get_shape
from redbroker.app.checking.results import join_names
from redbroker.app.checking.samples import Sample
from redbroker.app.shapes.compare import Finding, compare
from redbroker.base.types import BROADCAST

NAMED_FIELDS_MAX = 10


class Advice(NamedTuple):
    """A sentence with the order of deploys, and what each of them needs."""

    order: str
    steps: tuple[str, ...] = ()


def advise_sender(sender: Party, reader: Party, old_senders: Sequence[Party], *, is_mutual: bool) -> Advice:
    """Return the advice for this app as the sender. `is_mutual`: the reader also sends what this app reads."""
    both_forms = _describe_both_forms(find_changed_fields(old_senders, sender, stand_in=reader), sender)
    if is_mutual:
        return _advise_mutual([reader], both_forms)
    first_step = f"Deploy {reader.service} so that it accepts {both_forms}."
    return Advice(f"Deploy {reader.service} first.", (first_step, "Deploy this app."))


def advise_reader(
    senders: Sequence[Party],
    reader: Party,
    old_readers: Sequence[Party],
    findings: Sequence[Finding],
    *,
    mutual_senders: Sequence[Party],
) -> Advice:
    """Return how to deploy this app, which cannot read what `senders` send. They all have these `findings`.

    `old_readers` are the deployed versions of its group. `mutual_senders` also read what this app sends.
    """
    changes = find_changed_fields(old_readers, reader, stand_in=senders[0])
    both_forms = _describe_both_forms(changes, reader)
    new_fields = _name_new_required(findings, changes)
    # `new_fields` names the missing fields only if a default for them is the whole fix. Otherwise it is empty.
    if mutual_senders and new_fields:
        return Advice(f"Give {new_fields} a default. You can remove that once all records are sent with a value.")
    if mutual_senders:  # each side reads the other, so neither can simply go first
        advice = _advise_mutual(mutual_senders, both_forms)
        first_step, last_step = advice.steps
        if other_senders := [sender for sender in senders if sender not in mutual_senders]:
            return Advice(advice.order, (first_step, _describe_sender_step(other_senders, findings), last_step))
        return advice
    services = join_names(sender.service for sender in senders)
    last_step = f"When {reader.group} has handled the older records, deploy this version."
    if reader.group == BROADCAST:  # a new process gets no older records
        last_step = "Deploy this version."
    later_steps = (_describe_sender_step(senders, findings), last_step)
    is_renamed = any(finding.kind == "renamed" for finding in findings)
    if not is_renamed and _can_read_new_form(old_readers, reader):
        alternative = f" Or give {new_fields} a default." if new_fields else ""
        return Advice(f"Deploy {services} first.{alternative}", later_steps)
    if new_fields:
        return Advice(f"Give {new_fields} a default. You can remove that once all records of {services} have a value.")
    return Advice("This takes three deploys.", (f"Deploy this app so that it accepts {both_forms}.", *later_steps))


def _describe_sender_step(senders: Sequence[Party], findings: Sequence[Finding]) -> str:
    """Say what the senders must deploy. Of one that declares several types, it is not known which it sends."""
    services = [sender.service for sender in senders]
    names = {finding.path.partition(".")[0] for finding in findings if finding.is_break}
    if KEY in names or all(len(sender.types) == 1 for sender in senders):  # all types have the key
        subject = "it" if len(set(services)) == 1 else "each"
        return f"Deploy {join_names(services)} so that {subject} sends only the new form."
    types = join_names(sorted(names), "or")
    return (
        f"If {join_names(services, 'or')} sends {types}, deploy it so that it sends only the new form."
        " If not, it only has to stop declaring the old form, because the check cannot see what it sends."
    )


def advise_rename(old_readers: Sequence[Party], reader: Party) -> tuple[str, ...]:
    """Return the step that lets a reader accept records of the old form. There is one only for a rename."""
    changes = find_changed_fields(old_readers, reader)
    if not (changes.removed and changes.added):
        return ()
    return (f"Deploy this app so that it accepts {_describe_both_forms(changes, reader)}.",)


def _advise_mutual(parties: Sequence[Party], both_forms: str) -> Advice:
    apps = join_names(["this app", *(party.service for party in parties if not party.is_own)])
    steps = (
        f"Deploy {apps} with code that still sends only the old form, and accepts {both_forms}.",
        "Deploy code that sends the new form. Accept the old one until its records are handled.",
    )
    return Advice("Both sides send and read this type, so change it in steps.", steps)


def _name_new_required(findings: Sequence[Finding], changes: ChangedFields) -> str:
    """Return the missing fields, if a default for them is the whole fix. It would hide a rename, so then it is not."""
    breaks = [finding for finding in findings if finding.is_break]
    if changes.removed or any(finding.kind not in ("missing", "may_be_missing") for finding in breaks):
        return ""
    return ", ".join(finding.path for finding in breaks[:NAMED_FIELDS_MAX])


def _can_read_new_form(old_readers: Sequence[Party], reader: Party) -> bool:
    """Return whether the deployed readers accept all that the new one does, and lose no field with it."""
    if any(finding.is_break for old in old_readers for finding in compare_keys(reader, old, Sample())):
        return False
    for read in reader.types:
        for old_read in select_matching(read, old_readers):
            if compare(get_shape(read), get_shape(old_read)).verdict == "breaks":
                return False
    return True


def _describe_both_forms(changes: ChangedFields, new: Party) -> str:
    """Say what a reader must accept during the change. If a field may have replaced another, say how."""
    if changes.removed and not changes.added and not new.has_functions:
        return f"the new form, and no longer reads {', '.join(sorted(changes.removed)[:NAMED_FIELDS_MAX])}"
    if not (changes.removed and changes.added):
        return "both the old and the new form"
    old_name = "OLD_NAME"
    new_name = "NEW_NAME"
    if len(changes.removed) == len(changes.added) == 1:
        old_name = min(changes.removed).rpartition(".")[2]
        new_name = min(changes.added).rpartition(".")[2]
    elif new.has_functions:
        return "both the old and the new form"
    if new.has_functions:
        return f"both {old_name} and {new_name}, each with a default"
    field = f'Field(validation_alias=AliasChoices("{old_name}", "{new_name}"))'
    return f"both forms. For a rename in a model or a dataclass, use pydantic's {field}"
