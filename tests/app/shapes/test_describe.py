"""The shapes of job functions, judged by the real encoder and decoder of jobs."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from itertools import product
from typing import Any

import msgspec
import pytest

from redbroker.app.shapes.compare import Comparison, compare
from redbroker.app.shapes.describe import describe_arguments
from redbroker.features.jobs.app.signature import Signature, UnknownCall

pytestmark = pytest.mark.slow


@dataclass
class Size:
    width: int


class Box(msgspec.Struct):
    width: int


def plain(image: int) -> None: ...
def renamed(picture: int) -> None: ...
def with_option(image: int, width: int = 1) -> None: ...
def with_width(width: int, image: int) -> None: ...
def with_keywords(image: int, **options: int) -> None: ...
def with_rest(image: int, *rest: int) -> None: ...
def as_float(image: float) -> None: ...
def as_bool(image: bool) -> None: ...
def as_string(image: str) -> None: ...
def as_date(image: date) -> None: ...
def as_optional(image: int = None) -> None: ...  # noqa: RUF013
def as_dataclass(image: Size) -> None: ...
def as_struct(image: Box) -> None: ...
def untyped(image): ...


CALLS: dict[Callable[..., None], list[tuple[Any, ...]]] = {
    plain: [(7,)],
    renamed: [(7,)],
    with_option: [(7,), (7, 2)],
    with_width: [(2, 7)],
    with_keywords: [(7,)],
    with_rest: [(7,), (7, 8)],
    as_float: [(0.5,)],
    as_bool: [(True,)],
    as_string: [("a",), ("7",)],
    as_date: [(date(2030, 1, 2),)],
    as_optional: [(), (None,), (7,)],
    as_dataclass: [(Size(1),)],
    as_struct: [(Box(1),)],
    untyped: [(7,), ("a",)],
}


def compare_functions(sender: Any, worker: Any) -> Comparison:
    written = describe_arguments("resize", lambda: Signature(sender, "resize").stored_parameters, writes=True)
    read = describe_arguments("resize", lambda: Signature(worker, "resize").stored_parameters, writes=False)
    return compare(written, read, earlier=[])


def test_the_verdict_on_each_pair_of_functions_holds() -> None:
    for sender, worker in product(CALLS, repeat=2):
        comparison = compare_functions(sender, worker)
        decode = Signature(worker, "resize").decode
        assert sender is not worker or comparison.verdict == "safe"
        if comparison.verdict == "safe":
            for args in CALLS[sender]:
                decode(Signature(sender, "resize").encode(args, {}))
        for finding in comparison.findings:
            if finding.kind != "unknown":
                job = json.dumps({"function": "resize", "arguments": finding.example}).encode()
                Signature(sender, "resize").decode(job)
                with pytest.raises(UnknownCall):
                    decode(job)


def test_a_new_argument_needs_the_workers_first() -> None:
    assert compare_functions(plain, with_option).verdict == "safe"
    assert compare_functions(with_option, with_keywords).verdict == "safe"
    [finding] = compare_functions(with_option, plain).findings
    assert (finding.kind, finding.path, finding.example) == ("forbidden", "resize.width", {"image": 1, "width": 1})
