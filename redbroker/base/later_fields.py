"""Fields that a later version has added to stored values. This version keeps what it does not know.

During an update, old and new processes change the same values. So each class that is stored as JSON has `extra`:

    stored ─► from_json: extra=extract_unknown_fields(stored, known names) ─► to_json: {…} | extra ─► stored

The rules for everyone who adds a field:

* It stays as long as the object that has it: a group, a member, a transactional id, a shard. An older process neither
  updates nor removes it. So if it is about one generation or transaction, its value must name that.
* It ends with the object. It also ends when a group changes to another protocol, because that is another object.
* What a process always computes or replaces as a whole has only what this process knows: target assignments, committed
  offsets, sessions, the list of groups.
* Lists with fixed positions, and strings such as "<next> <in flight>", can get more at their end. Readers ignore it.
  But if the list changes, it may be lost.
* A value that this version does not know, such as a new state, is an error for the object that has it, and for no
  other. The object stays as it is. But a new value of a config means no limit, or the default.
* The fields that a topic has today keep their form. A process that cannot read one topic does not start, because the
  topic would seem to be deleted.
"""

from collections.abc import Mapping, Set
from typing import Any


def extract_unknown_fields(stored: Mapping[str, Any], known_names: Set[str]) -> Mapping[str, Any]:
    """Return the fields of a stored object that this version does not know, so that they can be stored again."""
    if stored.keys() <= known_names:
        return {}
    return {name: value for name, value in stored.items() if name not in known_names}
