"""The checker of the fault runs finds each anomaly of share groups and delayed records."""

from typing import Any

import pytest

from tests.system.faults.checker import check
from tests.system.faults.place import ATTEMPTS, LOCK_S

pytestmark = pytest.mark.slow

LOG = "jobs:0"
Ops = list[dict[str, Any]]


def op(f: str, type_: str, by: str = "ann", at: float = 0.0, **words: Any) -> dict[str, Any]:
    return {"at": at, "by": by, "f": f, "type": type_, "log": LOG, **words}


def v(number: int) -> str:
    return f"w:{LOG}:{number}"


def acquired(by: str, at: float, offset: int = 0, attempts: int = 1, began: float | None = None) -> dict[str, Any]:
    began = at - 0.1 if began is None else began
    return op("acquire", "ok", by, at, began=began, until=began + LOCK_S, jobs=[[offset, attempts, v(offset)]])


def begun(by: str, at: float, attempts: int = 1) -> dict[str, Any]:
    """A member with the SDK begins job 0, and does not know since when it has the lock."""
    return op("acquire", "ok", by, at, began=0, until=0, jobs=[[0, attempts, v(0)]])


def sent(number: int, at: float) -> dict[str, Any]:
    return op("send", "invoke", "w", at, values=[v(number)])


def said(
    kind: str, by: str, at: float, offset: int = 0, attempts: int = 1, answer: str | None = "ok", took: float = 0.1
) -> Ops:
    """An acknowledgement and its answer."""
    words: dict[str, Any] = {"kind": kind, "jobs": [[offset, attempts]]}
    asked = op("acknowledge", "invoke", by, at, **words)
    return [asked, *([op("acknowledge", answer, by, at + took, **words)] if answer else [])]


def handled(by: str, at: float, offset: int = 0, attempts: int = 1) -> Ops:
    return [acquired(by, at, offset, attempts), *said("accept", by, at + 0.1, offset, attempts)]


def delayed(number: int, at: float, due: float, key: str = "", answer: str = "ok") -> Ops:
    return [
        op("send", "invoke", "w", at, values=[v(number)]),
        op("delay", "invoke", "w", at, value=v(number), due=due, key=key),
        op("delay", answer, "w", at + 0.1, value=v(number)),
        op("send", answer, "w", at + 0.1, values=[v(number)], offsets=[None]),
    ]


def final(count: int = 1, **state: int) -> Ops:
    """The log has the records 0 to `count` - 1."""
    words = {"first": count, "next": count, "end": count, "in_flight": 0, "waiting": 0} | state
    return [
        op("poll", "ok", "final", 99.0, records=[[number, 1, v(number)] for number in range(count)]),
        op("end", "ok", "final", 99.0, start=0, end=count, complete=True),
        op("share", "ok", "final", 99.0, **words),
    ]


def letter(attempts: int) -> dict[str, Any]:
    return op("letter", "ok", "final", 99.0, offset=0, attempts=attempts)


def deleted(at: float, start: int = 1) -> dict[str, Any]:
    return op("delete", "ok", "ann", at, start=start)


def tried(by: str, first: int, last: int) -> Ops:
    """Attempts whose locks end, one in ten seconds."""
    return [acquired(by, 10 * attempts, attempts=attempts) for attempts in range(first, last + 1)]


def jump(at: float, end: float, seconds: float) -> Ops:
    began, healed = fault("jump-clock", at, end)
    return [began | {"seconds": seconds}, healed]


def fault(name: str, at: float, end: float, target: str = "") -> Ops:
    return [op("fault", "invoke", "nemesis", at, name=name, target=target), op("healed", "ok", "nemesis", end)]


def in_order(*parts: Ops | dict[str, Any]) -> Ops:
    ops = [each for part in parts for each in (part if isinstance(part, list) else [part])]
    return sorted(ops, key=lambda each: each["at"])


OPEN = [
    op("open", "ok", "w", role="writer", acks=-1, idempotent=True),
    op("open", "ok", "ann", role="member", direct=True),
    op("open", "ok", "ben", role="member", direct=True),
    op("open", "ok", "cai", role="member", direct=False),
    op("send", "invoke", "w", values=[v(number) for number in range(3)]),
]

CASES: dict[str, tuple[str, Ops]] = {
    "no member has a job": ("lost-job", in_order(final())),
    "a job ended after a release": ("lost-job", in_order(acquired("ann", 1), said("release", "ann", 2), final())),
    "a rejected job has no letter": ("lost-job", in_order(acquired("ann", 1), said("reject", "ann", 2), final())),
    "an accepted job comes back": ("revived-job", in_order(handled("ann", 1), handled("ben", 2, attempts=2), final())),
    "a failover loses an acceptance": (
        "revived-job",
        in_order(handled("ann", 1), fault("kill-master", 2, 5), handled("ben", 4, attempts=2), final()),
    ),
    "a member accepts a job that another one still has": (
        "revived-job",
        in_order(acquired("ann", 1), acquired("ben", 10, attempts=2), said("accept", "ann", 11), final()),
    ),
    "the engine confirms a late acceptance of a finished job that is not deleted": (
        "revived-job",
        in_order(acquired("ann", 1), handled("ben", 10, attempts=2), said("accept", "ann", 12), final()),
    ),
    "it is deleted only afterwards": (
        "revived-job",
        in_order(acquired("ann", 1), handled("ben", 10, attempts=2), said("accept", "ann", 12), deleted(13), final()),
    ),
    "only earlier jobs, and those of another log, are deleted": (
        "revived-job",
        in_order(
            acquired("ann", 1),
            handled("ben", 10, attempts=2),
            deleted(11, start=0),
            deleted(11) | {"log": "jobs:1"},
            said("accept", "ann", 12),
            final(),
        ),
    ),
    "a worker confirms a late acceptance, and the job uses up its attempts afterwards": (
        "revived-job",
        in_order(tried("cai", 1, 1), said("accept", "cai", 15), tried("ben", 2, ATTEMPTS), final(), letter(ATTEMPTS)),
    ),
    "a worker confirms a late acceptance, and the job becomes a dead letter": (
        "needless-letter",
        in_order(
            acquired("cai", 1),
            said("reject", "cai", 2, answer="fail"),
            acquired("cai", 5, attempts=2),
            said("accept", "cai", 20, attempts=2),
            final(),
            letter(2),
        ),
    ),
    "the engine confirms a late renewal of a job that another member has released": (
        "shared-job",
        in_order(
            acquired("ann", 1),
            acquired("ben", 10, attempts=2),
            said("release", "ben", 10.5, attempts=2),
            deleted(10.9),
            said("renew", "ann", 11),
            handled("ben", 12, attempts=3),
            final(),
        ),
    ),
    "it comes back to the same member": ("revived-job", in_order(handled("ann", 1), handled("ann", 2), final())),
    "a job is in flight at the end": ("stuck-job", in_order(handled("ann", 1), final(in_flight=1, first=0))),
    "the group has not read everything": ("stuck-job", in_order(handled("ann", 1), final(next=0))),
    "a delayed job waits at the end": ("stuck-job", in_order(handled("ann", 1), final(waiting=1))),
    "two members have a job": (
        "shared-job",
        in_order(acquired("ann", 1), handled("ben", 3, attempts=2), final()),
    ),
    "a renewed lock has no effect": (
        "shared-job",
        in_order(acquired("ann", 1), said("renew", "ann", 3), handled("ben", 5, attempts=2), final()),
    ),
    "a renewal that arrives in the member's next attempt has no effect": (
        "shared-job",
        in_order(
            acquired("ann", 1),
            acquired("ann", 5, attempts=2),
            said("renew", "ann", 7),
            handled("ben", 9, attempts=3),
            final(),
        ),
    ),
    "a killed worker ends the lock of a member that does not use it": (
        "shared-job",
        in_order(acquired("ann", 1), fault("kill-worker", 2, 3), handled("ben", 3, attempts=2), final()),
    ),
    "attempts are not counted": (
        "attempts-back",
        in_order(acquired("ann", 1), said("release", "ann", 2), handled("ben", 3), final()),
    ),
    "a valid lock does not count": (
        "refused-job",
        in_order(acquired("ann", 1), said("accept", "ann", 2, answer="fail"), final()),
    ),
    "a valid lock does not count while the connections of another member break": (
        "refused-job",
        in_order(
            fault("break-connections", 0, 5, "bob"),
            acquired("ann", 1),
            said("accept", "ann", 2, answer="fail"),
            final(),
        ),
    ),
    "a valid lock does not count long after its connections broke": (
        "refused-job",
        in_order(
            fault("break-connections", 0, 1, "ann"),
            acquired("ann", 9),
            said("accept", "ann", 10, answer="fail"),
            final(),
        ),
    ),
    "a valid lock does not count, and the member has released the job before": (
        "refused-job",
        in_order(
            acquired("ann", 1),
            said("release", "ann", 2),
            acquired("ann", 3, attempts=2),
            said("accept", "ann", 4, attempts=2, answer="fail"),
            final(),
        ),
    ),
    "a valid lock does not count, and an earlier lock of the member has ended": (
        "refused-job",
        in_order(tried("ann", 1, 2), said("accept", "ann", 21, attempts=2, answer="fail"), final()),
    ),
    "a member that had its job twice accepts it, and another one gets it": (
        "revived-job",
        in_order(tried("ann", 1, 2), said("accept", "ann", 21), acquired("ben", 22, attempts=3, began=0), final()),
    ),
    "an accepted job comes back long after a failover": (
        "revived-job",
        in_order(fault("kill-master", 2, 5), handled("ann", 20), acquired("ben", 30), final()),
    ),
    "a delayed job is delivered, and then lost without being deleted": (
        "lost-write",
        in_order(delayed(0, 1, due=2), handled("ann", 3), final(0)),
    ),
    "a job is late, and only a member was killed": (
        "late-job",
        in_order(delayed(0, 1, due=9), fault("kill-member", 9, 29, "ben"), handled("ann", 30), final()),
    ),
    "a job is late, and the faults were before its time and after its delivery": (
        "late-job",
        in_order(
            delayed(0, 1, due=9),
            fault("kill-replica", 2, 5),
            handled("ann", 30),
            fault("kill-replica", 40, 45),
            final(),
        ),
    ),
    "a job is early during a fault": (
        "early-job",
        in_order(delayed(0, 1, due=9), fault("kill-master", 2, 20), handled("ann", 8), final()),
    ),
    "a letter of a job with attempts left": (
        "needless-letter",
        in_order(acquired("ann", 1), said("release", "ann", 2), final(), letter(1)),
    ),
    "attempts are lost": ("needless-letter", in_order(acquired("ann", 1), final(), letter(ATTEMPTS))),
    "an unfinished job is deleted": (
        "lost-job",
        [
            op("end", "ok", "final", 99.0, start=1, end=1, complete=True),
            op("share", "ok", "final", 99.0, first=1, next=1, end=1, in_flight=0, waiting=0),
        ],
    ),
    "a letter of an accepted job": (
        "needless-letter",
        in_order(handled("ann", 1, 0, ATTEMPTS), final(), letter(ATTEMPTS)),
    ),
    "a job is early": ("early-job", in_order(delayed(0, 1, due=9), handled("ann", 8), final())),
    "a job is earlier than a clock has jumped": (
        "early-job",
        in_order(delayed(0, 1, due=9), jump(2, 3, seconds=0.5), handled("ann", 8), final()),
    ),
    "a job is early after a clock is right again": (
        "early-job",
        in_order(jump(0, 0.5, seconds=60), delayed(0, 1, due=9), handled("ann", 8), final()),
    ),
    "a job is late": ("late-job", in_order(delayed(0, 1, due=9), handled("ann", 30), final())),
    "a job is late behind a backlog that stands still": (
        "late-job",
        in_order(delayed(2, 1, due=9), handled("ann", 12, 0), handled("ann", 29, 1), handled("ann", 30, 2), final(3)),
    ),
    "a job is appended late, behind jobs that were sent after its time": (
        "late-job",
        in_order(
            delayed(2, 1, due=9),
            sent(0, 15),
            handled("ann", 16, 0),
            sent(1, 22),
            handled("ann", 23, 1),
            handled("ann", 30, 2),
            final(3),
        ),
    ),
    "a job is late, and only jobs behind it are delivered": (
        "late-job",
        in_order(delayed(0, 1, due=9), handled("ann", 16, 1), handled("ann", 23, 2), handled("ann", 30, 0), final(3)),
    ),
    "the first lock of the SDK is too short": (
        "shared-job",
        in_order(sent(0, 5), begun("ann", 5.1), handled("ben", 7.9, attempts=2), final()),
    ),
    "the SDK's lock of a job that had waited long is too short": (
        "shared-job",
        in_order(sent(0, 5), begun("ann", 20.1) | {"until": 20 + LOCK_S}, handled("ben", 21, attempts=2), final()),
    ),
    "the SDK's lock of a delayed job is too short": (
        "shared-job",
        in_order(delayed(0, 1, due=9), begun("ann", 9.1), handled("ben", 11.9, attempts=2), final()),
    ),
    "the SDK's lock of a released job is too short": (
        "shared-job",
        in_order(
            acquired("ben", 9),
            said("release", "ben", 10),
            begun("ann", 10.2, attempts=2),
            handled("ben", 12.9, attempts=3),
            final(),
        ),
    ),
    "a delayed job is twice in the log": (
        "duplicate",
        in_order(
            delayed(0, 1, due=2), handled("ann", 3), final(), op("poll", "ok", "final", 99.5, records=[[1, 1, v(0)]])
        ),
    ),
    "a delayed job is lost": ("lost-write", in_order(delayed(0, 1, due=2), final(0))),
    "two jobs have one key": (
        "doubled-key",
        in_order(delayed(0, 1, 2, "k"), delayed(1, 1.5, 2, "k"), handled("ann", 3, 0), handled("ann", 3, 1), final(2)),
    ),
    "a key is never free": (
        "refused-key",
        in_order(delayed(0, 1, 2, "k"), handled("ann", 3), delayed(1, 5, 6, "k", "fail"), final()),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_an_anomaly_is_named(case: str) -> None:
    name, operations = CASES[case]
    assert name in check([*OPEN, *operations]).fatal()


GOOD: dict[str, Ops] = {
    "a job is accepted": in_order(handled("ann", 1), final()),
    "an acceptance without an answer": in_order(acquired("ann", 1), said("accept", "ann", 2, answer=None), final()),
    "a released job comes back": in_order(
        acquired("ann", 1), said("release", "ann", 2), handled("ben", 3, attempts=2), final()
    ),
    "a lock ends": in_order(
        acquired("ann", 1), handled("ben", 4.5, attempts=2), said("accept", "ann", 5, answer="fail"), final()
    ),
    "a member has its own job twice": in_order(
        acquired("ann", 1),
        acquired("ann", 4.1, attempts=2),
        said("accept", "ann", 4.2),
        said("accept", "ann", 4.4, attempts=2, answer="fail"),
        final(),
    ),
    "a late renewal meets the member's next attempt, which it releases": in_order(
        acquired("ann", 1),
        said("renew", "ann", 4.5, took=1),
        acquired("ann", 5, attempts=2),
        said("release", "ann", 5.1, attempts=2, took=0.5),
        handled("ben", 6, attempts=3),
        final(),
    ),
    "a member dies": in_order(
        acquired("cai", 1), fault("kill-member", 3.5, 4, "cai"), handled("ben", 3.7, attempts=2), final()
    ),
    "a rejected job has a letter": in_order(acquired("ann", 1), said("reject", "ann", 2), final(), letter(1)),
    "a job has failed at all attempts": in_order(
        *(acquired("ann", 4 * attempts, attempts=attempts) for attempts in range(1, ATTEMPTS + 1)),
        final(),
        letter(ATTEMPTS),
    ),
    "a worker confirms a late acceptance of a dead letter": in_order(
        *(acquired("cai", 4 * attempts, attempts=attempts) for attempts in range(1, ATTEMPTS + 1)),
        said("accept", "cai", 90, attempts=ATTEMPTS),
        final(),
        letter(ATTEMPTS),
    ),
    "a late acceptance of a deleted dead letter": in_order(
        tried("ann", 1, 1),
        tried("ben", 2, ATTEMPTS),
        deleted(89),
        said("accept", "ann", 90),
        final(),
        letter(ATTEMPTS),
    ),
    "an answer is late, and an earlier member has tried to accept the job": in_order(
        acquired("ann", 1),
        acquired("cai", 5, attempts=2),
        said("accept", "ann", 6, answer="info"),
        said("accept", "cai", 7, attempts=2, took=5),
        final(),
    ),
    "a late renewal of a deleted job": in_order(
        acquired("ann", 1),
        handled("ben", 10, attempts=2),
        deleted(11),
        said("renew", "ann", 12),
        final(),
    ),
    "a finished job is deleted": in_order(
        delayed(0, 1, 2),
        handled("ann", 3),
        [
            op("end", "ok", "final", 99.0, start=1, end=1, complete=True),
            op("share", "ok", "final", 99.0, first=1, next=1, end=1, in_flight=0, waiting=0),
        ],
    ),
    "a delayed job arrives in time": in_order(delayed(0, 1, due=9), handled("ann", 9.1), final()),
    "a delayed job waits behind a backlog": in_order(
        delayed(2, 1, due=9), handled("ann", 16, 0), handled("ann", 23, 1), handled("ann", 30, 2), final(3)
    ),
    "a delayed job waits behind the retries of another one": in_order(
        delayed(1, 1, due=9), tried("ann", 1, 2), handled("ann", 29, 0, attempts=3), handled("ann", 30, 1), final(2)
    ),
    "a job is stored only after its time": in_order(delayed(0, 25, due=9), handled("ann", 30), final()),
    "a busy SDK begins a job just before its lock ends": in_order(
        sent(0, 5), begun("ann", 7.5), handled("ben", 8.1, attempts=2), final()
    ),
    "a key is used twice in turn": in_order(
        delayed(0, 1, 2, "k"),
        delayed(2, 2, 3, "k", "fail"),
        handled("ann", 3, 0),
        delayed(1, 5, 6, "k"),
        handled("ann", 7, 1),
        final(2),
    ),
}


@pytest.mark.parametrize("case", GOOD)
def test_a_good_history_has_no_anomaly(case: str) -> None:
    verdict = check([*OPEN, *GOOD[case]])
    assert not verdict.findings, verdict.findings


@pytest.mark.parametrize(("closed_at", "idle"), [(None, 2), (0.5, 1), (8, 2)])
def test_an_idle_member_is_excused_only_if_it_left_before_the_faults_ended(closed_at: float | None, idle: int) -> None:
    history = in_order(
        op("quiet", "ok", "nemesis", 1),
        *(handled("ann", 2 + number / 100, number) for number in range(300)),
        [op("close", "ok", "ben", closed_at)] if closed_at else [],
        op("ended", "ok", "nemesis", 9, codes={}),
        final(0),
    )
    assert check([*OPEN, *history]).fatal() == {"idle-member": idle}


@pytest.mark.parametrize(
    "broken",
    [
        fault("pause-member", 20, 25, "cai"),
        fault("kill-member", 20, 25, "cai"),
        fault("kill-replica", 20, 25),
        fault("update-app", 20, 25),
        fault("kill-master", 1, 5),
        fault("kill-master", 40, 45),
    ],
    ids=lambda ops: f"{ops[0]['name']} at {ops[0]['at']}",
)
def test_a_fault_excuses_nothing_if_it_cannot_have_lost_the_lock(broken: Ops) -> None:
    for name, second in {
        "shared-job": acquired("ben", 22, attempts=2),
        "attempts-back": acquired("ben", 25),
        "refused-job": said("accept", "ann", 22, answer="fail"),
        "revived-job": [*said("accept", "ann", 22), acquired("ben", 23, attempts=2)],
        "needless-letter": letter(1),
    }.items():
        assert name in check([*OPEN, *in_order(broken, acquired("ann", 21), second, final())]).fatal()


NOT_FINISHED: dict[str, Ops] = {
    "still has it": [],
    "has released it": said("release", "ben", 10.5, attempts=2),
    "has renewed it": said("renew", "ben", 10.5, attempts=2),
    "was killed": fault("kill-member", 10.5, 10.8, "ben"),
    "was paused": fault("pause-member", 5, 5.5, "ben"),
    "was refused its acceptance": said("accept", "ben", 14, attempts=2, answer="fail"),
    "was refused its rejection": said("reject", "ben", 14, attempts=2, answer="fail"),
    "accepts it only afterwards": said("accept", "ben", 17, attempts=2, answer=None),
}
"""What the second member of a job does."""


def accepted_late(by: str, *parts: Ops | dict[str, Any]) -> Ops:
    """The first member of a job accepts it after a second one has got it. The job is deleted before that."""
    taken = [acquired(by, 1), acquired("ben", 10, attempts=2), deleted(15)]
    return [*OPEN, *in_order(taken, said("accept", by, 16), *parts, final())]


@pytest.mark.parametrize("by", ["ann", "cai"])
@pytest.mark.parametrize("case", NOT_FINISHED)
def test_a_late_acceptance_is_not_excused_if_the_other_member_has_not_finished(case: str, by: str) -> None:
    assert "revived-job" in check(accepted_late(by, NOT_FINISHED[case])).fatal()


def overtaken(*parts: Ops) -> Ops:
    """A second member gets a job. Long after that, the first one accepts it."""
    taken = [acquired("ann", 1), acquired("cai", 10, attempts=2)]
    return [*OPEN, *in_order(taken, *parts, said("accept", "ann", 30), final())]


@pytest.mark.parametrize(
    "parts",
    [
        [fault("kill-master", 1, 2)],
        [fault("kill-master", 15, 20)],
        [fault("kill-master", 9, 12), said("renew", "cai", 11, attempts=2)],
        [fault("kill-worker", 9, 12)],
        [fault("pause-member", 9, 12, "cai")],
    ],
    ids=["earlier failover", "later failover", "confirmed lock", "killed worker", "paused member"],
)
def test_the_first_member_keeps_a_job_only_if_a_failover_has_lost_the_second_delivery(parts: list[Ops]) -> None:
    assert "revived-job" in check(overtaken(*parts)).fatal()
    assert check(overtaken(fault("kill-master", 9, 12))).valid


@pytest.mark.parametrize("by", ["ann", "cai"])
@pytest.mark.parametrize("answer", ["ok", "info", None])
@pytest.mark.parametrize("kind", ["accept", "reject"])
def test_a_late_acceptance_of_a_finished_job_is_excused_unless_the_job_runs_again(
    kind: str, answer: str | None, by: str
) -> None:
    finished = [*said(kind, "ben", 11, attempts=2, answer=answer), *[letter(2)] * (kind == "reject")]
    assert not check(accepted_late(by, finished)).findings
    for again in (acquired("dan", 20, attempts=3), acquired("dan", 20, attempts=3, began=0), acquired("ben", 20)):
        assert "revived-job" in check(accepted_late(by, finished, again)).fatal()


TOLERATED: dict[str, tuple[str, Ops]] = {
    "an old master delivers an accepted job": (
        "revived-job",
        in_order(
            handled("ann", 1),
            fault("isolate-master", 2, 5),
            acquired("ben", 4),
            said("accept", "ben", 4.1, answer="fail"),
            final(),
        ),
    ),
    "a failover loses a lock": (
        "shared-job",
        in_order(acquired("ann", 1), fault("kill-master", 1.5, 5), handled("ben", 3), final()),
    ),
    "a worker dies, and the locks of its members end": (
        "shared-job",
        in_order(acquired("cai", 1), fault("kill-worker", 1.5, 5), handled("ben", 3, attempts=2), final()),
    ),
}


@pytest.mark.parametrize("case", TOLERATED)
def test_locks_can_be_lost_with_a_master_or_a_worker(case: str) -> None:
    name, operations = TOLERATED[case]
    verdict = check([*OPEN, *operations])
    assert name in verdict.tolerated()
    assert verdict.valid, verdict.fatal()


@pytest.mark.parametrize(
    ("work", "markers", "anomalies"),
    [
        (handled("ann", 3), [1], set()),
        (handled("ann", 3), [], {"lost-job"}),
        ([], [0, 1], {"lost-write"}),
        ([acquired("ann", 3), *said("release", "ann", 4)], [0, 1], {"lost-write", "lost-job"}),
    ],
)
def test_a_compaction_may_delete_only_finished_jobs(work: Ops, markers: list[int], anomalies: set[str]) -> None:
    emptied = [op("markers", "ok", "final", 99.0, offsets=markers), *final(2)[1:]]
    verdict = check([*OPEN, *in_order(delayed(0, 1, due=2), work, emptied)])
    assert set(verdict.fatal()) == anomalies


@pytest.mark.parametrize(("service", "flushed", "fatal"), [(True, 22, False), (True, 18, True), (False, 22, True)])
def test_a_flush_excuses_a_refusal_only_at_once_behind_a_service(service: bool, flushed: float, fatal: bool) -> None:
    refused = [op("run", "ok", service=service), acquired("ann", 21), *said("accept", "ann", 22, answer="fail")]
    found = check([*OPEN, *in_order(fault("flush-scripts", flushed, flushed), refused, final())]).fatal()
    assert ("refused-job" in found) == fatal


@pytest.mark.parametrize(("by", "at", "is_valid"), [("ann", 12, True), ("ben", 12, False), ("ann", 14, False)])
def test_a_member_can_accept_a_job_that_redis_has_locked_for_it_again(by: str, at: float, is_valid: bool) -> None:
    released = [acquired("ann", 1), acquired("ben", 10, attempts=2), *said("release", "ben", 11, attempts=2)]
    locked = op("lock", "info", by, at, first=0, last=0, attempts=3)
    assert check([*OPEN, *in_order(released, locked, said("accept", "ann", 13), final())]).valid == is_valid


@pytest.mark.parametrize(
    ("name", "took", "is_fatal"),
    [("isolate-replica", 1.0, False), ("isolate-replica", 0.1, True), ("fill-memory", 1.0, True)],
)
def test_a_refusal_is_excused_only_after_a_wait_for_a_replica(name: str, took: float, is_fatal: bool) -> None:
    refused = [acquired("ann", 21), *said("accept", "ann", 22, answer="fail", took=took)]
    found = check([*OPEN, *in_order(fault(name, 20, 25), refused, final())]).fatal()
    assert ("refused-job" in found) == is_fatal


@pytest.mark.parametrize(("by", "at", "is_valid"), [("ben", 44, True), ("ann", 44, False), ("ben", 40, False)])
def test_an_attempt_that_has_not_begun_needs_the_report_of_a_lost_lock(by: str, at: float, is_valid: bool) -> None:
    report = op("log", "info", by, at, level="warning", text="the lock of job jobs:0:0 (3 s) has ended before the job")
    unstarted = op("unstarted", "info", "ben", 90, offset=0, attempts=ATTEMPTS - 1, until=43)
    history = in_order(tried("ann", 1, ATTEMPTS - 2), report, unstarted, final(), letter(ATTEMPTS))
    assert check([*OPEN, *history]).valid == is_valid


@pytest.mark.parametrize(("first", "is_valid"), [(3, True), (1, False)])
def test_an_early_fault_excuses_only_the_attempts_before_the_first_delivery(first: int, is_valid: bool) -> None:
    history = in_order(fault("kill-master", 1, 2), tried("ann", first, first + 2), final(), letter(ATTEMPTS))
    assert check([*OPEN, *history]).valid == is_valid
