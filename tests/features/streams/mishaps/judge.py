"""Compares what users see after a run with the model. Each rule is a sentence of the manual.

Mostly, one result is right. Where there are several, each record must have the facts that all of them have, and no fact
that none has:

    a deploy has changed an argument   records that were read before may follow either version
    a function of two records fails    the bad one may have been there for the other, or not
    a record is late for some windows  the others may have it
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import reduce
from operator import and_, or_
from typing import Any

import orjson

from redbroker.features.streams.state.timestamps import format_time
from redbroker.wire.records import Record
from tests.features.streams.mishaps.cases import BEHIND, FAR_AHEAD, UNREADABLE, Case
from tests.features.streams.mishaps.parts import ALONE, STREAMS, Groups, Join, Lookup, Part, Rows, Written
from tests.features.streams.mishaps.world import DEAD, END, Life, Seen

CAN_BE_LATE = *BEHIND, "2 minutes ahead", *FAR_AHEAD
"""With these flaws, a run can have late records."""
WITNESSES = 9
Facts = defaultdict[int, Counter[Any]]


def judge(case: Case, seen: Seen) -> None:
    """Raise AssertionError if a result is wrong, or a loss is silent."""
    topics = {topic for life in seen.lives.values() if not life.is_removed for topic in life.versions[-1].topics}
    records = [each for each in seen.records if each.topic in topics]
    late = [judge_part(case, seen, life) for life in seen.lives.values()]
    judge_late(case, seen, records, [each for some in late for each in some])
    judge_failures(case, seen, records)


# --- results ---------------------------------------------------------------------------------------------------------


def input_of(seen: Seen, life: Life) -> list[Written]:
    topics = life.versions[-1].topics
    return [
        each
        for each in seen.records
        if each.topic in topics and each.id not in life.missed and each.flaw not in UNREADABLE
    ]


def fails(part: Part, records: Iterable[Written]) -> bool:
    """Whether a function raises for the result of these records."""
    return any(each.flaw == "no amount" or (each.flaw == "no cents" and getattr(part, "final", 0)) for each in records)


def expected(part: Part, records: Sequence[Written]) -> Facts:
    facts: Facts = defaultdict(Counter)
    for some, fact in part.results(records):
        for each in () if fails(part, some) else some:
            facts[each.id][fact] += 1
    return facts


def good(records: Iterable[Written]) -> list[Written]:
    return [each for each in records if each.flaw != "no amount"]


def id_of(record: Record) -> int:
    return int(dict(record.headers).get("id") or END)


def judge_part(case: Case, seen: Seen, life: Life) -> list[Written]:
    """Compare the results of a part. Returns the records that have others, because they were late."""
    part = life.versions[-1]
    records = input_of(seen, life)
    outputs = [((each.key or b"").decode(), orjson.loads(each.value or b"null")) for each in seen.topics[part.label]]
    found: Facts = defaultdict(Counter)
    for number, fact in min(life.versions, key=lambda each: getattr(each, "final", 0)).facts(outputs):
        found[number][fact] += 1
    sent_late = Counter(map(id_of, seen.topics.get(f"{part.label}-late", ())))
    inputs = [good(records), [each for each in good(records) if each.id not in sent_late]]
    inputs += [records] if part.has_partners or isinstance(part, Groups) else []
    if life.is_removed:  # its results end anywhere. Those of tables can even be of different moments
        if part.topics[0] not in STREAMS:
            return []
        inputs += [records[:count] for count in range(len(records))]
    right = [expected(version, some) for version in life.versions for some in inputs]
    newest = [expected(part, some) for some in (*inputs, [each for each in inputs[0] if each.id not in life.read])]
    if life.missed and isinstance(part, Groups):  # it may also begin with the rows that exist
        right.append(expected(part, good(each for each in seen.records if each.flaw not in UNREADABLE)))
    unknown = found.keys() - {each.id for each in seen.records} - {END}
    assert not unknown, f"{part.label}: results have records that the app should not read: {unknown}"
    late = []
    for record in seen.records:
        if isinstance(part, Lookup) and record.topic not in STREAMS:  # its pairs are facts of the other record, too
            continue
        own = found[record.id]
        choices = [each[record.id] for each in right]
        least = reduce(and_, choices) | reduce(and_, (each[record.id] for each in newest))
        if all(ALONE in each[record.id] for each in newest[:-1]) and not own and is_waiting(record, seen, life):
            least[ALONE] = 1
        sizes = [each.total() for each in choices]
        is_possible = own <= reduce(or_, choices) and own.total() <= max(sizes)
        is_right = is_possible and (life.is_removed or (least <= own and own.total() >= min(sizes)))
        if record.id in sent_late or (not is_right and isinstance(part, Join)):
            is_right = can_be_late(case, seen, life, record) and sent_late[record.id] <= 1
            is_right &= is_possible or isinstance(part, Join)
            late.append(record)
        assert is_right, (
            f"{part.label}: {record} has {dict(own)}{', and is late' * sent_late[record.id]}; expected"
            f" {' or '.join(dict.fromkeys(str(dict(each)) for each in choices))}"
        )
    return late


def is_waiting(record: Written, seen: Seen, life: Life) -> bool:
    """Whether a record was certainly in an open window of a join at the deploy."""
    before = life.versions[0]
    if not isinstance(before, Join) or before.idle_ms:
        return False
    now_ms = max((each.time_ms for each in seen.records if each.id in life.read), default=0)
    return record.time_ms + min(before.before_ms, before.after_ms) + before.grace_ms > now_ms


# --- time ------------------------------------------------------------------------------------------------------------


def can_be_late(case: Case, seen: Seen, life: Life, record: Written) -> bool:
    """A record that is far ahead moves the time of its partition at most, and not that of several behind it."""
    moved = {each.moved for each in life.versions}
    return record.flaw in BEHIND or any(
        (moves_time(case, seen, each) and (True in moved or each.partition == record.partition))
        or (each.flaw in FAR_AHEAD and (False in moved or case.partitions == 1) and each.partition == record.partition)
        for each in seen.records
    )


def moves_time(case: Case, seen: Seen, record: Written) -> bool:
    """Whether a record is ahead, and counts as right. Hours later, only nine records behind it can show the flaw."""
    if record.flaw not in FAR_AHEAD:
        return record.flaw == "2 minutes ahead"
    behind = [each for each in seen.records if each.name.startswith(f"{record.topic}:{record.partition}:")]
    has_own_time = case.in_value and record.topic in STREAMS
    return seen.is_later and not has_own_time and sum(each.offset > record.offset for each in behind) < WITNESSES


def naming(seen: Seen, record: Written) -> list[str]:
    """The warnings that name a record."""
    return [each for each in seen.warnings if re.search(rf"(?<![\w-]){record.name}\b", each)]


def judge_late(case: Case, seen: Seen, records: Sequence[Written], late: Sequence[Written]) -> None:
    """Late records are counted and logged, with the record that has made them late."""
    parts = [life.versions[-1] for life in seen.lives.values()]
    in_topics = sum(id_of(each) != END for part in parts for each in seen.topics.get(f"{part.label}-late", ()))
    has_wrong_time = any(each.flaw in CAN_BE_LATE for each in seen.records)
    if has_wrong_time and any(isinstance(each, Join) for each in parts):  # a late record also changes its partners
        assert seen.counts["late"] >= in_topics + (len(late) > in_topics), f"not counted: {late}; {seen.counts}"
    else:
        assert seen.counts["late"] == in_topics == len(late), f"late: {late}, but {seen.counts}"
    about_late = [each for each in seen.warnings if re.search(r"\blate\b", each)]
    assert about_late or not late, f"late, and not logged: {late}"
    ahead = [each for each in records if each.flaw in CAN_BE_LATE and each.flaw not in BEHIND]
    named = {warning for each in ahead for warning in naming(seen, each)}
    if any(not (seen.is_later and moves_time(case, seen, each)) for each in ahead):
        assert named, f"no warning names one of {ahead}"
    if ahead and late:
        if len(ahead) > 1:  # a task stores only the last record that has moved its time; others have only their time
            named |= {warning for warning in about_late for each in ahead if format_time(each.time_ms) in warning}
        assert any("too late" in each for each in named), f"no warning of late records names one of {ahead}"


# --- records that fail -----------------------------------------------------------------------------------------------


def judge_failures(case: Case, seen: Seen, records: Sequence[Written]) -> None:
    """Each failure is counted and logged. Its dead letter is the record as its producer wrote it."""
    life = next(iter(seen.lives.values()))  # only an app with one part has functions that fail
    part = life.versions[-1]
    own = input_of(seen, life)
    late = set(map(id_of, seen.topics.get(f"{part.label}-late", ())))
    own = [each for each in own if each.id not in late]
    certain = [[each] for each in records if each.flaw in UNREADABLE]
    possible = [each for each in seen.records if each.flaw in (*UNREADABLE, "no amount")]
    if not part.has_partners:
        certain += [[each] for each in own if each.flaw == "no amount"]
    elif isinstance(part, Rows):  # which rows meet depends on the order of arrival
        possible += own if any(each.flaw == "no amount" for each in own) else []
    elif not any(each.flaw in CAN_BE_LATE for each in own):
        certain += [list(some) for some, _ in part.results(own) if fails(part, some)]
    if part.has_partners:
        possible += [each for some, _ in part.results(own) if fails(part, some) for each in some]
    windows = [fact for some, fact in part.results(good(own)) if fails(part, some)]

    waits_inside = part.moved and (isinstance(part, Join) or getattr(part, "waits", False))
    waits_inside |= part.moved and case.on_failure != seen.on_failure
    waited = [each for each in possible if waits_inside and each.flaw not in UNREADABLE]
    if seen.on_failure == "dead-letter":
        dead, results = dead_letters(seen, possible, waited, may_have_results=bool(windows or late))
        for some in certain:
            assert any(dead[each] for each in some), f"none of {some} is a dead letter"
        assert part.has_partners or max(dead.values(), default=1) == 1, f"several dead letters of a record: {dead}"
        assert results == len(windows) or late, f"the results of {windows} have failed, and {results} are dead letters"
    else:
        counted = seen.counts["skipped"]
        assert seen.on_failure == "skip" or not (certain or windows), "no task was held"
        least = bool(certain) if part.has_partners else len(certain) + len(windows)
        assert counted >= least, f"{certain} and {windows} have failed, but {seen.counts}"
        assert counted == least or part.has_partners, f"only {certain} and {windows} have failed, but {seen.counts}"
    for some in certain:
        named = [naming(seen, each) or (each in waited and failed(seen)) for each in some]
        assert any(named), f"no warning names one of {some}"
    assert failed(seen) or not windows, f"the results of {windows} have failed, and nothing is logged"


def failed(seen: Seen) -> list[str]:
    """The warnings of failures."""
    return [each for each in seen.warnings if "is now a dead letter" in each or "is skipped" in each]


def dead_letters(
    seen: Seen, possible: Sequence[Written], waited: Sequence[Written], *, may_have_results: bool
) -> tuple[Counter[Written], int]:
    """The records in the dead-letter topic, and how many results of windows are there.

    `waited`: these can have waited in a join behind an internal topic, or in this topic before there was a `dlq`. Then
    the letter has their new key and value.
    """
    letters = seen.topics[DEAD]
    dead = Counter[Written]()
    results = 0
    assert seen.counts["dead"] == len(letters), f"{len(letters)} dead letters, but {seen.counts}"
    for letter in letters:
        if inside := [each for each in waited if is_moved(each, letter)]:
            dead[inside[0]] += 1
            continue
        same = [each for each in possible if (each.key.encode(), each.value, each.id) == as_written(letter)]
        if not same:
            assert may_have_results, f"a dead letter is no record that fails, as its producer wrote it: {letter}"
            results += 1
            continue
        origin = (dict(letter.headers).get("redbroker-origin") or b"").decode()
        assert origin.startswith(same[0].name.replace(":", "/") + "/"), f"{same[0]} has the origin {origin}"
        dead[same[0]] += 1
    return dead, results


def is_moved(record: Written, letter: Record) -> bool:
    """Whether a letter has a record with the key of its group. A part may have added a field."""
    fields = (record.value or b"?").removesuffix(b"}")
    return letter.key == record.group.encode() and (letter.value or b"").startswith(fields)


def as_written(letter: Record) -> tuple[bytes | None, bytes | None, int]:
    return letter.key, letter.value, id_of(letter)
