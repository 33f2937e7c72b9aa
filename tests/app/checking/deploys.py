"""Prints the verdicts of `check` on many deploys, without their sentences. It needs no Redis."""

import functools
import json
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from typing import Annotated, Any, Literal, NotRequired, TypedDict, Union

from pydantic import AfterValidator, TypeAdapter, create_model

from redbroker import RedBroker
from redbroker.admin.reports.declarations import KAFKA_CLIENT, NEVER_DECLARED_CODE
from redbroker.app.checking.backlog import Backlog
from redbroker.app.checking.disclosure import Disclosure
from redbroker.app.checking.idle_senders import check_idle_senders
from redbroker.app.checking.pairs import check_pairs
from redbroker.app.checking.parties import TopicParties, find_parties
from redbroker.app.checking.results import Result
from redbroker.app.checking.sample_verdict import judge_sample
from redbroker.app.checking.samples import DELETED, Sample, Sent
from redbroker.app.declarations.listing import Declaration, list_declarations
from redbroker.app.shapes.compare import decide_verdict
from redbroker.app.shapes.shape import encode_shape
from redbroker.client.types import ConsumerRecord


class MayLackCents(TypedDict):
    cents: NotRequired[int]


def check_anything(value: Any) -> Any:
    return value


async def resize(width: int) -> None: ...
async def resize_with_option(width: int, quality: int = 1) -> None: ...
async def resize_renamed(size: int) -> None: ...


EVENTS: dict[str, Any] = {
    "cents": create_model("Placed", cents=int),
    "default": create_model("Placed", cents=(int, 0)),
    "renamed": create_model("Placed", amount=(int, 0)),
    "narrow": create_model("Placed", cents=Literal[1, 2]),
    "optional": MayLackCents,
    "validated": Annotated[MayLackCents, AfterValidator(check_anything)],
    "untyped": dict,
}
FUNCTIONS = {"plain": resize, "option": resize_with_option, "renamed": resize_renamed}
SAMPLES = {"no records": ([], ""), "deleted": ([], DELETED), "records": ([{"amount": 1}, {"cents": "x"}], "")}


def declare_event(event: Any, *, reads: bool) -> list[Declaration]:
    app = RedBroker("redis://127.0.0.1:1")
    topic = app.topic("orders", value=event)
    if reads:
        topic.subscribe(group="billing")(lambda event: None)
    return list_declarations(app)


def declare_function(function: Any) -> list[Declaration]:
    app = RedBroker("redis://127.0.0.1:1")
    app.queue("orders").function(name="resize")(function)
    return list_declarations(app)


def build_app_with_types(count: int, *, group_count: int = 0, **fields: Any) -> RedBroker:
    """Return an app whose topic has `count` types of events with these fields. Each group handles all of them."""
    types = [create_model(f"Event{number}", type=Literal[f"e{number}"], **fields) for number in range(count)]
    app = RedBroker("redis://127.0.0.1:1")
    topic = app.topic("orders", value=Union[tuple(types)])  # noqa: UP007
    for number in range(group_count):
        group = topic.group(f"group-{number}")
        for event_type in types:
            group.on(event_type)(lambda event: None)
    return app


def build_row(declaration: Declaration, service: str) -> dict[str, Any]:
    shape = declaration.shape and encode_shape(declaration.shape).decode()
    parts = [{**vars(part), "shape": part.shape and encode_shape(part.shape).decode()} for part in declaration.parts]
    version = {"service": service, "version": service, "is_running": True}
    return {**vars(declaration), "shape": shape, "parts": parts, **version}


def build_parties(new: list[Declaration], deployed: list[Declaration], service: str, reason: str = "") -> TopicParties:
    """Return the parties if the app `shop` is deployed while `service` runs. With `reason`, a group has no types."""
    rows = [build_row(declaration, service) for declaration in deployed]
    undeclared = [{"role": "read", "topic": "orders", "group": "billing", "service": "", "reason": reason}]
    report: Any = {"declarations": rows, "idle_senders": [], "undeclared": undeclared if reason else []}
    return find_parties("orders", "shop", new, (), report)


list_once = functools.lru_cache(maxsize=64)(list_declarations)


def build_cluster(
    service: str, new: RedBroker, deployed: dict[str, RedBroker], *, as_release: str = ""
) -> TopicParties:
    """Return the parties if `new` replaces `service`. Each deployed app without a reader has sent.

    The service `as_release` has stored its types as 0.12.0 does.
    """
    rows = []
    for name, app in deployed.items():
        declarations = list_once(app)
        reads = any(declaration.group for declaration in declarations)
        for declaration in declarations:
            if declaration.group or declaration.evidence or not reads:
                stored = replace(declaration, parts=()) if name == as_release else declaration
                rows.append(build_row(stored, name))
    report: Any = {"declarations": rows, "idle_senders": [], "undeclared": []}
    return find_parties("orders", service, list_once(new), (), report)


def get_verdict(results: list[Result]) -> str:
    return decide_verdict([finding for result in results for finding in result.findings])


def build_sample(values: list[Any], gap: str) -> Sample:
    records = []
    for offset, value in enumerate(values):
        record = ConsumerRecord("orders", 0, offset, 0, None, json.dumps(value).encode(), [])
        records.append(Sent(record, value))
    return Sample(records, gap)


def check_deploys() -> Iterator[tuple[object, list[Result]]]:
    """Yield the name and the results of each deploy."""
    apps = {(name, reads): declare_event(EVENTS[name], reads=reads) for name, reads in product(EVENTS, (False, True))}
    workers = {(name, True): declare_function(function) for name, function in FUNCTIONS.items()}
    for versions in (apps, workers):
        for new, deployed, service, sample in product(versions, versions, ("shop", "other"), SAMPLES):
            parties = build_parties(versions[new], versions[deployed], service)
            parties.sample = build_sample(*SAMPLES[sample])
            yield (new, deployed, service, sample), [*check_pairs(parties), *check_idle_senders(parties)]
    for (name, reads), (index, reason) in product(apps, enumerate((NEVER_DECLARED_CODE, KAFKA_CLIENT))):
        parties = build_parties(apps[name, reads], apps["cents", False], "shop", reason)
        yield (name, reads, index), check_pairs(parties)
    for name, sample in product(EVENTS, SAMPLES):
        parties = build_parties(apps[name, True], [], "other")
        parties.sample = build_sample(*SAMPLES[sample])
        yield (name, sample), check_sample(EVENTS[name], parties)


def check_sample(event: Any, parties: TopicParties) -> list[Result]:
    backlog = Backlog("orders", "billing", 100, lambda record: TypeAdapter(event).validate_json(record.value))
    result = judge_sample(backlog, parties, Disclosure([], shows_values=True))
    return [result] if result else []


if __name__ == "__main__":
    for deploy, results in check_deploys():
        verdicts = {(result.role, result.service, result.verdict) for result in results}
        kinds = {finding.kind for result in results for finding in result.findings}
        print(deploy, sorted(verdicts), sorted(kinds))
