"""Compares what the functions of a queue return and raise with what their callers read. There is no I/O here.

A caller is a sender that has read a reply or a job's result. Only its running processes can know that, and with which
type. So the new version of a caller is taken to make the calls of the deployed one, with the new form of their types.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.app.checking.findings import find_renamed_defaults, remove_repeats
from redbroker.app.checking.keys import EARLIER_RELEASE
from redbroker.app.checking.pairs import VERBS, keep_worst, name_service
from redbroker.app.checking.renames import ONE_BY_ONE, find_renamed
from redbroker.app.checking.results import Result
from redbroker.app.declarations.parts import Part, declare_reply
from redbroker.app.declarations.type_addresses import find_type
from redbroker.app.shapes.compare import WHOLE_VALUE, Finding, compare, decide_verdict
from redbroker.app.shapes.rules import AVOIDABLE_KINDS
from redbroker.app.shapes.shape import NULL, UNREADABLE, Shape, make_unknown_shape
from redbroker.engine.reports.declarations import REPLY_KINDS

if TYPE_CHECKING:
    from redbroker.app.checking.parties import Party, TopicParties
    from redbroker.app.declarations.listing import Declaration

NOTHING = Shape((NULL,))
NOT_FOUND = "this version does not have {name} where the deployed one has, and the check cannot see calls of request"
NEVER_RAN = "cannot be compared: the type of reply= is known only after this app has run. That is safe if it reads none"
ORDER = (
    "If the workers only add a field, deploy them first. Otherwise first deploy the callers so that they accept both"
    " the old and the new form."
)


class Side(NamedTuple):
    """What one version of a service has stored about the replies and answers of one function."""

    replies: list[Part]
    answers: list[Part]


class Code(NamedTuple):
    """Where the app that is checked has its types: the results of its functions by name, and its own module."""

    get_result_type: Callable[[str], Any]
    module_name: str


def check_replies(parties: TopicParties, code: Code) -> list[Result]:
    """Return a result for each caller of this app's functions, and for each worker that this app calls."""
    results = []
    callers = [party for party in parties.senders if party.is_running or not party.is_own]
    for worker in parties.new_readers:
        for caller in callers:
            compared = list(_compare_as_worker(worker, caller, parties))
            subject = f"{name_service(caller)} {{verb}} the replies of this app"
            results += _build_results("sender", caller, subject, compared)
        for idle_caller in [party for party in parties.idle_senders if not party.is_own]:
            compared = list(_compare_with_idle_caller(worker, idle_caller, parties))
            subject = f"{name_service(idle_caller)} {{verb}} the replies of this app, though it has not asked so far"
            results += _build_results("sender", idle_caller, subject, compared)
    workers = [party for party in parties.readers if party.is_queue and (party.is_running or not party.is_own)]
    if parties.new_sender is not None:
        for worker in workers:
            compared = list(_compare_as_caller(parties.new_sender, worker, parties, code))
            subject = f"this app {{verb}} the replies of {name_service(worker)}"
            results += _build_results("reader", worker, subject, compared)
    return keep_worst(results)


def _build_results(
    role: Literal["sender", "reader"], other: Party, subject: str, compared: Sequence[list[Finding]]
) -> list[Result]:
    """Return one result for all functions that were `compared`, or none if no reply is read."""
    if not compared:
        return []
    findings = remove_repeats(finding for function_findings in compared for finding in function_findings)
    verdict = decide_verdict(findings)
    summary = subject.replace("{verb}", VERBS[verdict])
    order = ORDER if verdict == "breaks" else ""
    return [Result(verdict, role, other.topic, other.topic, other.service, summary, tuple(findings), order)]


def _list_sides(party: Party) -> dict[str, Side | None]:
    """Return the side of each function of a party by name, which is empty for the only one. None for 0.12.0."""
    declarations = [declaration for declaration in party.types if declaration.is_queue]
    return {declaration.name if party.has_functions else "": _build_side(declaration) for declaration in declarations}


def _select_sides(parties: Sequence[Party], function: str) -> list[Side | None]:
    """Return the side of one function in each party that has it."""
    sides = []
    for party in parties:
        if party.has_functions:
            sides += [_build_side(declaration) for declaration in party.select_by_name(function)[-1:]]
        elif not function:
            sides += _list_sides(party).values()
    return sides


def _build_side(declaration: Declaration) -> Side | None:
    replies = [part for part in declaration.parts if part.kind in REPLY_KINDS]
    answers = [part for part in declaration.parts if part.kind == "answer"]
    return Side(replies, answers) if declaration.parts else None


def _compare_as_worker(worker: Party, caller: Party, parties: TopicParties) -> Iterator[list[Finding]]:
    """Yield the findings for each function of this app whose replies a deployed `caller` reads, or may read."""
    calls = _list_sides(caller)
    for function, side in _list_sides(worker).items():
        if side is None or function not in calls:
            continue
        [reply] = side.replies
        call = calls[function]
        old_sides = _select_sides(parties.readers, function)
        if call is None:
            if _may_have_changed(reply, old_sides):
                yield [Finding(_name_reply(function), "unknown", f"cannot be compared: the caller {EARLIER_RELEASE}")]
            continue
        if not call.replies:
            continue
        earlier = [old.replies[0].shape for old in old_sides if old and old.replies and old.replies[0].shape]
        findings = _compare_answers(side.answers, call.answers)
        findings += _find_renamed_answers(old_sides, side, call) or _find_dropped_answers(old_sides, side, call)
        for read in call.replies:
            if read.kind == "reply":
                findings += _compare_reply(function, reply, read, earlier, is_mutual=caller.is_own)
            elif _may_have_changed(reply, old_sides):
                sentence = "may have changed, and the caller reads it without a type. Fix: pass reply= there"
                findings.append(Finding(_name_reply(function), "unknown", sentence))
        if all(read.is_inherited for read in call.replies):
            findings = _doubt(findings, "the caller no longer reads it: only its earlier version has so far")
        yield findings


def _compare_with_idle_caller(worker: Party, caller: Party, parties: TopicParties) -> Iterator[list[Finding]]:
    """Yield a doubt for each changed reply of a function that has no known sender, and that `caller` could ask."""
    for function, side in _list_sides(worker).items():
        if side is None or not _select_sides([caller], function) or _select_sides(parties.senders, function):
            continue
        old_sides = [old for old in _select_sides(parties.readers, function) if old]
        if _may_have_changed(side.replies[0], old_sides):
            yield [Finding(_name_reply(function), "unknown", "has changed. That is safe if nothing reads it")]


def _compare_as_caller(caller: Party, worker: Party, parties: TopicParties, code: Code) -> Iterator[list[Finding]]:
    """Yield the findings for each function of a deployed `worker` whose replies this app reads, or may read."""
    old_callers = [party for party in (*parties.senders, *parties.idle_senders) if party.is_own]
    sides = _list_sides(worker)
    for function, call in _list_sides(caller).items():
        if call is None or function not in sides:
            continue
        side = sides[function]
        old_calls = _select_sides(old_callers, function)
        old_reads = [read for old_call in old_calls if old_call for read in old_call.replies]
        if side is None or not side.replies:  # the worker has 0.12.0
            is_typed = code.get_result_type(function) is not Any
            may_pass_type = not function and not worker.is_own
            if old_reads or (not any(old_calls) and (is_typed or may_pass_type)):
                yield [Finding(_name_reply(function), "unknown", f"cannot be compared: the worker {EARLIER_RELEASE}")]
        elif old_reads:
            findings = _compare_answers(side.answers, call.answers)
            findings += _find_renamed_answers(old_calls, call, side)
            for old_read in old_reads:
                findings += _compare_new_read(function, side.replies[0], old_read, code, is_mutual=worker.is_own)
            yield findings
        elif not any(old_calls) and (findings := _guess_read(function, side.replies[0], code)):
            yield findings


def _compare_new_read(function: str, reply: Part, old_read: Part, code: Code, *, is_mutual: bool) -> list[Finding]:
    """Compare a deployed function's `reply` with what has become of the type `old_read` in this version."""
    try:
        new_type = find_type(old_read.address, code.module_name) if old_read.address else code.get_result_type(function)
    except LookupError:
        read = Part("reply", shape=make_unknown_shape(NOT_FOUND.format(name=old_read.name)))
    else:
        read = declare_reply(new_type, writes=False)
    if read.kind == "raw_reply":  # it accepts any JSON
        return []
    findings = _compare_reply(function, reply, read, earlier=(), is_mutual=is_mutual)
    if reply.shape and read.shape and old_read.shape:
        findings += _name_paths(function, find_renamed_defaults(reply.shape, old_read.shape, read.shape))
    return findings


def _guess_read(function: str, reply: Part, code: Code) -> list[Finding]:
    """Return the doubts about a `reply` if it is not known whether this app reads it."""
    if reply.shape in (None, NOTHING):
        return []
    read = declare_reply(code.get_result_type(function), writes=False)
    if read.kind == "raw_reply":  # only the one function of a queue can be asked with `reply=`
        return [] if function else [Finding(_name_reply(function), "unknown", NEVER_RAN)]
    findings = _compare_reply(function, reply, read, earlier=(), is_mutual=False)
    return _doubt([finding for finding in findings if finding.is_break], "this app does not read it")


def _compare_reply(
    function: str, reply: Part, read: Part, earlier: Sequence[Shape], *, is_mutual: bool
) -> list[Finding]:
    """Compare what a function returns with a caller's type. `is_mutual`: they are two versions of this app."""
    written = reply.shape or make_unknown_shape("the function's annotation names no type with fields")
    accepted = read.shape or UNREADABLE
    findings = _name_paths(function, compare(written, accepted, earlier=earlier, checks_none=True).findings)
    # One annotation stands for both roles. So no order of deploys would let a type get wider or narrower.
    if is_mutual and all(finding.kind in AVOIDABLE_KINDS for finding in findings):
        reverse_findings = compare(accepted, written, earlier=(), checks_none=True).findings
        if not any(finding.kind == "rejected" for finding in reverse_findings):
            return _doubt(findings, "no function returns that during the deploy")
    return findings


def _may_have_changed(reply: Part, old_sides: Sequence[Side | None]) -> bool:
    """Return whether a caller whose type is not known may fail with `reply`, although it reads the deployed ones."""
    for old in old_sides:
        if old is None or not old.replies:
            if reply.shape not in (None, NOTHING):
                return True
            continue
        old_shape = old.replies[0].shape
        if old_shape in (None, reply.shape):
            continue
        if reply.shape is None or compare(reply.shape, old_shape or UNREADABLE, checks_none=True).findings:
            return True
    return False


def _compare_answers(raised: Sequence[Part], known: Sequence[Part]) -> list[Finding]:
    """Return the attributes that a caller's class of an answer has in another form. Its code need not use them."""
    findings: list[Finding] = []
    for answer, read in product(raised, known):
        if read.name == answer.name and read.shape != answer.shape:
            findings += compare(answer.shape or UNREADABLE, read.shape or UNREADABLE).findings
    return _doubt(findings, "the caller does not use that attribute of the answer")


def _list_answers(*sides: Side | None) -> set[str]:
    return {name for side in sides if side for answer in side.answers for name in answer.names}


def _find_renamed_answers(old_sides: Sequence[Side | None], new: Side, other: Side) -> list[Finding]:
    """Return the answers that `new` may have renamed. The caller would get `RequestFailed` in their place."""
    findings = []
    for name, new_name in find_renamed(_list_answers(*old_sides), _list_answers(new), _list_answers(other)).items():
        sentence = f"is no longer an answer, while the other side does not know the new {new_name}. {ONE_BY_ONE}"
        findings.append(Finding(name, "renamed", sentence, name))
    return findings


def _find_dropped_answers(old_sides: Sequence[Side | None], side: Side, call: Side) -> list[Finding]:
    """Return the answers that a caller knows, and that a function has had, or may have had, and has no longer."""
    dropped_names = _list_answers(call) - _list_answers(side)
    if None not in old_sides:
        dropped_names &= _list_answers(*old_sides)
    sentence = "is no answer of this version. That is safe if the function does not raise it, or a renamed class"
    return [Finding(name, "unknown", sentence) for name in sorted(dropped_names)]


def _doubt(findings: Sequence[Finding], condition: str) -> list[Finding]:
    """Return the findings, with each break turned into an unknown one that is safe under `condition`."""
    doubts = []
    for finding in findings:
        if finding.is_break:
            finding = Finding(finding.path, "unknown", f"{finding.sentence}. That is safe if {condition}")
        doubts.append(finding)
    return doubts


def _name_paths(function: str, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings, with the name of the reply as the path of those about the whole value."""
    name = _name_reply(function)
    return [replace(finding, path=name) if finding.path == WHOLE_VALUE else finding for finding in findings]


def _name_reply(function: str) -> str:
    return f"The reply of {function}" if function else "The reply"
