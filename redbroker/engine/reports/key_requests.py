"""The requests of operators about the waiting keys of a group, and the answers of its members.

A request is in the part "key_requests" of `engine.activity`, under its id, as the JSON array of its fields. Each member
that it names chooses its own keys, so a request reaches those that no report lists. A member stores its answers like
its key report, under its id with `ANSWERS_SUFFIX`, as JSON: {request id: [the fields of an Answer]}.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

import orjson

ANSWERS_SUFFIX = " answers"
BEGIN_WITHIN_MS = 60_000
"""A member does not begin an older request, because its sender no longer expects that."""
POSITIONS_MAX = 1_000
CAUSE_CHARACTERS_MAX = 1_000
REQUEST_BYTES_MAX = 400_000

Action = Literal["give-up", "try-now"]


class KeyRequest(NamedTuple):
    """Asks `members` to act on the keys in `topics` that waited at `until_ms`, by the clock of the group's Redis.

    With `positions` or a `cause`, it means only these records, or those whose error contains this string.
    """

    id: str
    action: Action
    members: list[str]
    topics: list[str]
    until_ms: int
    positions: list[str]
    cause: str


class Answer(NamedTuple):
    """What has become of the records that a member has chosen for a request, as their numbers."""

    dead: int = 0
    succeeded: int = 0
    failed: int = 0
    """They have failed again, and still wait. If they were given up, their dead letters are refused."""
    moved: int = 0
    """Their partition has left the member before their attempt ended."""
    pending: int = 0


def encode_request(request: KeyRequest) -> bytes:
    return orjson.dumps(tuple(request))


def decode_request(text: bytes) -> KeyRequest:
    fields = orjson.loads(text)
    return KeyRequest._make(fields[: len(KeyRequest._fields)])  # a later version may add items


def encode_answers(answers: Mapping[str, Answer]) -> bytes:
    return orjson.dumps({request_id: tuple(answer) for request_id, answer in answers.items()})


def find_answer(text: bytes, request_id: str) -> Answer | None:
    """Return a member's answer to a request. It is None also if it is malformed: any client can have stored it."""
    try:
        answers = orjson.loads(text)
    except orjson.JSONDecodeError:
        return None
    counts = answers.get(request_id) if isinstance(answers, dict) else None
    match counts:  # a later version may add items
        case [int(), int(), int(), int(), int(), *_]:
            answer = Answer._make(counts[: len(Answer._fields)])
            if all(0 <= count < 2**31 for count in answer):
                return answer
    return None
