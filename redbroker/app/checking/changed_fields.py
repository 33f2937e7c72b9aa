"""Finds the fields that a new version of a type has lost and gained. If it has done both, that may be a rename."""

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from redbroker.app.checking.parties import Party, get_shape
from redbroker.app.shapes.shape import list_fields


class ChangedFields(NamedTuple):
    """The dotted paths of the fields that only the old version has, and of those that only the new one has."""

    removed: set[str]
    added: set[str]


def find_changed_fields(old: Sequence[Party], new: Party, stand_in: Party | None = None) -> ChangedFields:
    """Return the fields that `new` has removed and added, compared with the deployed versions `old`.

    For a class that `old` does not declare, `stand_in` counts as the old version: a sender that still has the old form.
    """
    old_paths = _list_paths(old)
    old_classes = _list_classes(old)
    if stand_in is not None:
        old_paths = old_paths or _list_paths([stand_in])
        old_classes = _list_classes([stand_in]) | old_classes
    new_paths = _list_paths([new])
    removed_names = set()
    added_names = set()
    # Paths alone would miss a field that another type of event, or another job function, still has.
    for identity, names in _list_classes([new]).items():
        old_names = old_classes.get(identity, names)
        removed_names |= old_names - names
        added_names |= names - old_names
    return ChangedFields(_join(old_paths - new_paths, removed_names), _join(new_paths - old_paths, added_names))


def _join(paths: set[str], names: set[str]) -> set[str]:
    """Return the paths, and the names in which none of them ends."""
    return paths | (names - {path.rpartition(".")[2] for path in paths})


def _list_paths(parties: Sequence[Party]) -> set[str]:
    return {path for party in parties for declaration in party.types for path in list_fields(get_shape(declaration))}


def _list_classes(parties: Sequence[Party]) -> dict[Hashable, set[str]]:
    """Return the names in JSON of the fields of each class: by its name, and again by its tags, which outlast that."""
    classes: dict[Hashable, set[str]] = {}
    for shape in [get_shape(declaration) for party in parties for declaration in party.types]:
        for node in shape.nodes:
            if node.kind != "record":
                continue
            constants = {field.name: shape.nodes[field.node].values for field in node.fields}
            tags = frozenset((name, repr(values)) for name, values in constants.items() if len(values) == 1)
            identities: list[Hashable] = [node.name, tags] if tags else [node.name]
            for identity in identities:
                classes.setdefault(identity, set()).update(key for field in node.fields for key in field.keys)
    return classes
