"""Which permissions a change in Redis needs, by the manual. `redbroker/engine/keys.py` says what each key holds.

A change that no rule knows is a fault. So a new key needs a rule here.
"""

import re
from typing import NamedTuple

import orjson

from redbroker.wire.records import read_header
from tests.system.permissions.contents import EXPIRY, Change, Contents
from tests.system.permissions.grants import Grants, on_group, on_topics
from tests.system.permissions.scene import DUE

KEY = re.compile(r"rb(?P<security>-security)?:\{(?P<tag>.*?)\}:(?P<part>.*)")
HOUSEKEEPING = re.compile(r"versions|journal|changed_groups|workers|beats|nodes|absent|missing|unlogged|audit_\w+")
"""The keys of the cluster that only say that something has changed, who has done it, and which workers run."""
APPEND_FIELDS = {"next", "written", "batches", "largest", "time", "time_at", "rid", "epoch", "since"}
APPEND_FIELDS |= {"write_times", "late_times"}
TRIM_FIELDS = {"start", "trimmed", "cleaned", "cleaned_written", "tombstones", "swapped", "horizons"}
TRIM_FIELDS |= {"dirty_since", "end_tombstones"}


class Effect(NamedTuple):
    """What a change means, and the topic or group to which it belongs. It needs all permissions of one of `ways`."""

    meaning: str
    owner: str | None
    """None for what a process says about itself, also if its work fails."""
    ways: list[Grants]


def get_queue(topic: str) -> str:
    """Return the name of the queue to which a topic belongs."""
    return re.sub(r"\.(high|low|dlq)$", "", topic)


def to_work(topic: str) -> Grants:
    """Return the permissions to run, finish and cancel the jobs in a topic."""
    return on_topics("read", topic) | on_group("read", get_queue(topic))


def classify(change: Change, before: Contents, after: Contents) -> Effect | None:
    """Return the effect of a change, or None if it is housekeeping. An unknown change has no way to be allowed."""
    key = KEY.fullmatch(change.key)
    effect = None
    if key is None:
        pass
    elif key["tag"] == "meta":
        if HOUSEKEEPING.fullmatch(key["part"]):
            return None
        effect = _classify_in_cluster(change, key["part"], before)
    elif key["tag"].startswith("g:"):
        effect = _classify_in_group(change, key["tag"].removeprefix("g:"), key["part"], before)
    elif key["tag"].startswith("r:requests:"):
        effect = _classify_in_requests(change, key["tag"].removeprefix("r:requests:"), key["part"])
    elif key["tag"].startswith("r:"):
        effect = _classify_in_status(change, before, after)
    else:
        effect = _classify_in_partition(change, key["tag"].rpartition(":")[0], key["part"], before)
    return effect or Effect("an unknown change", "", [])


def _classify_in_cluster(change: Change, part: str, before: Contents) -> Effect | None:
    name = change.entry
    if part in ("topics", "topic_creators"):
        if change.old is None:
            return Effect("creates a topic", name, [on_topics("create", name)])
        if change.new is None:
            return Effect("deletes a topic", name, [on_topics("delete", name)])
        return Effect("configures a topic", name, [on_topics("alter_configs", name)])
    if part in ("groups", "group_creators"):
        return _classify_in_group(change, name, "state", before)
    if re.fullmatch(r"activity_(processes|services)(_times)?", part):
        return _classify_service_report(change, part)
    if re.fullmatch(r"activity_(declarations|shapes|senders)(_times)?", part):
        return _classify_declarations(change, part)
    if part == "renames" and change.new is not None:
        new_name = orjson.loads(change.new)["to"]
        return Effect("stores a rename", name, [on_group("read", name) | on_group("read", new_name)])
    if part == "group_configs":
        _, _, group = name.partition(":")
        ways = [on_group("alter_configs", group)]
        if change.new is None:
            ways.append(on_group("delete", group))
        return Effect("configures a group", group, ways)
    return None


def _classify_service_report(change: Change, part: str) -> Effect:
    """A process can only report the topics and groups that it may use."""
    needed: Grants = frozenset()
    if change.entry != EXPIRY and change.new is not None and not part.endswith("_times"):
        report = orjson.loads(change.new[change.new.index(b"{") :])
        for topic, _ in report["writes"]:
            needed |= on_topics("write", topic)
        for topic, _, group, _ in report["reads"]:
            needed |= on_topics("read", topic) | on_group("read", group)
    return Effect("reports for the map of services", None, [needed])


def _classify_declarations(change: Change, part: str) -> Effect:
    """A process can only declare types for the topics and groups that it may use."""
    needed: Grants = frozenset()
    if change.entry != EXPIRY and change.new is not None and not part.endswith("_times"):
        _, _, text = change.new.partition(b" ")
        if part == "activity_senders":
            needed = on_topics("write", orjson.loads(text)[1])
        if part == "activity_declarations":
            for _, topic, group, *_ in orjson.loads(text)["entries"]:
                needed |= on_topics("read", topic) | on_group("read", group) if group else on_topics("write", topic)
    return Effect("declares its types", None, [needed])


def _classify_in_group(change: Change, group: str, part: str, before: Contents) -> Effect | None:
    if part == "limits":
        deleting = [on_group("delete", group)] if change.new is None else []
        return Effect("uses the limits of a queue", group, [to_work(group), *deleting])
    if part == "offsets":
        topic = change.entry.rpartition(":")[0]
        ways = [on_group("read", group) | on_topics("read", topic)]
        if change.new is None:
            ways += [on_group("delete", group), on_topics("delete", topic)]
        return Effect("changes a committed offset", group, ways)
    if not re.fullmatch(r"state|head|sessions|beats|activity_\w+", part):
        return None
    ways = [on_group("read", group)]
    if change.new is None:
        ways.append(on_group("delete", group))
    if f"rb:{{g:{group}}}:head" not in before:
        ways.append(on_group("alter_configs", group))  # the first start of an app
    return Effect("changes the members of a group, or their reports", group, ways)


def _classify_in_requests(change: Change, queue: str, part: str) -> Effect:
    asking = on_topics("read write", queue)
    is_added = change.old is None and change.entry != EXPIRY
    if part in ("bodies", "deadlines") and is_added:
        return Effect("sends a request", queue, [asking])
    if part.startswith("replies:") and change.new is not None:
        return Effect("replies to a request", queue, [to_work(queue)])
    if part.startswith("replies:"):
        return Effect("receives a reply", queue, [on_topics("read", queue)])
    return Effect("takes or withdraws a request", queue, [asking, to_work(queue)])


def _classify_in_status(change: Change, before: Contents, after: Contents) -> Effect | None:
    status = before.get(change.key) or after[change.key]
    queue = status["queue"].decode()
    if change.key not in before and change.entry in ("queue", "sent", "digest", EXPIRY):
        return Effect("stores the first status of a job", queue, [on_topics("write", queue), to_work(queue)])
    is_extended = change.entry == EXPIRY and change.old and change.new and change.new > change.old
    if is_extended and "value" not in status:
        return Effect("repeats the registration of a job", queue, [on_topics("write", queue), to_work(queue)])
    if change.entry in ("value", "until", "retry", EXPIRY):
        return Effect("ends a job", queue, [to_work(queue), on_topics("delete", queue)])
    if change.entry in ("sent", "attempt", "progress", "error", "cancel", "record", "digest", "holder", "failing"):
        return Effect("changes the status of a job", queue, [to_work(queue)])
    return None


def _classify_in_partition(change: Change, topic: str, part: str, before: Contents) -> Effect | None:
    if part in ("state", "epochs") and change.key not in before:
        return Effect("begins a log", topic, [on_topics("create", topic)])
    effect = _classify_in_log(change, topic, part) or _classify_in_queue(change, topic, part)
    if part in ("sets", "set_members", "set_times"):
        effect = _classify_in_sets(change, topic, part)
    if change.entry == EXPIRY and part in ("state", "producers"):
        return Effect("deletes a log", topic, [on_topics("delete", topic)])
    if effect and change.new is None:
        effect.ways.append(on_topics("delete", topic))
    return effect


def _classify_in_log(change: Change, topic: str, part: str) -> Effect | None:
    write = on_topics("write", topic)
    # Retention and `keep` delete records, too.
    deleting = [on_topics("delete", topic), on_topics("alter_configs", topic)]
    if part == "log" and change.old is None:
        if read_header(change.new.removeprefix(b"b")).control:
            return Effect("appends a filler, so that the last job can be deleted", topic, deleting)
        if DUE.encode() in change.new:
            return Effect("appends a job that is due", topic, [write, to_work(topic)])
        return Effect("appends records", topic, [write])
    if part == "log" or (part == "state" and change.entry in TRIM_FIELDS):
        return Effect("deletes records", topic, deleting)
    if part == "state" and change.entry == "dismissed":
        return Effect("dismisses dead letters", topic, [on_topics("read write", topic)])
    if part == "state" and change.entry == "resent":  # this field has the dismissed ones, too
        resending = on_topics("read", topic) | on_topics("write", get_queue(topic))
        return Effect("closes dead letters", topic, [resending, on_topics("read write", topic)])
    if part == "state" and change.entry == "delays" and change.new is not None:
        return Effect("numbers a delayed job", topic, [write])
    if part == "state" and change.entry in ("id", "created", "delays"):
        return Effect("deletes a log", topic, [on_topics("delete", topic)])
    if part in ("epochs", "times", "producers") or (part == "state" and change.entry in APPEND_FIELDS):
        return Effect("describes the records", topic, [write, to_work(topic), *deleting])
    return None


def _classify_in_sets(change: Change, topic: str, part: str) -> Effect:
    write = on_topics("write", topic)
    work = to_work(topic)
    if part == "sets" and change.new is not None:
        if change.entry.endswith(":final"):
            return Effect("opens a job set", topic, [write])
        if ":" in change.entry:
            member_topic = change.new.split()[2].decode()
            return Effect("adds a member to a job set", topic, [write | on_topics("write", member_topic)])
        if "=" in change.entry or b"is_cancelled=1" in change.new:
            return Effect("ends a member, or cancels a job set", topic, [work])
    return Effect("notes the progress of a job set", topic, [write, work])


def _classify_in_queue(change: Change, topic: str, part: str) -> Effect | None:
    write = on_topics("write", topic)
    work = to_work(topic)
    is_added = change.old is None
    if part == "delayed_batches" and is_added and DUE.encode() in change.new:
        return Effect("sends the job of a schedule, or a final job", topic, [work])
    if part == "delayed_batches":
        return Effect("adds or removes a delayed job", topic, [write] if is_added else [work])
    if part in ("delayed", "unique"):
        return Effect("notes where a job is", topic, [write, work] if is_added else [work])
    if part in ("schedules", "schedule_times"):
        is_continued = change.new is None or change.entry == "often"
        return Effect("changes a schedule", topic, [work] if is_continued else [work | write])
    if share := re.fullmatch(r"shares(?::(.*):(held|due|cancelled|parked))?", part):
        group = share[1] or change.entry
        ways = [on_topics("read", topic) | on_group("read", group)]
        if change.new is None:
            ways.append(on_group("delete", group))
        return Effect("locks, finishes or cancels jobs", topic, ways)
    return None
