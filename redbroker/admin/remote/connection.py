"""The connection of a command to one worker. Each worker serves all requests, so another one can replace it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.remote.brokers import Brokers, checked, is_lost

if TYPE_CHECKING:
    from redbroker.remote.leaders import Part, Shape
    from redbroker.security.permissions import Permission

RETRY_S = 30.0
"""For so long, a request is repeated. So after a worker that hangs, another one still gets it."""
OF_TOPICS = {
    ErrorCode.UNKNOWN_TOPIC_ID: "The topic {} was deleted meanwhile. If it exists again, repeat the command.",
    ErrorCode.NOT_LEADER_OR_FOLLOWER: "The worker cannot reach Redis for {}, or it stops.",
}


class PortConnection:
    """Repeats the requests that have no response."""

    def __init__(self, brokers: Brokers) -> None:
        self.brokers = brokers

    async def ask(self, name: str, /, **fields: Any) -> Any:
        """Return the response to a request that may be repeated; see `Channel.ask`."""
        backoff = Backoff(0.05, 1.0)
        return await backoff.retry(lambda: self.brokers.ask(name, **fields), is_lost, within_s=RETRY_S)

    async def ask_once(self, name: str, /, **fields: Any) -> Any:
        """The same for a change that would fail the second time, or undo the change of another client."""
        await self.ask("metadata", topics=[])  # so that the connection is not one that the worker has closed
        try:
            return await self.brokers.ask(name, **fields)
        except KafkaError as error:
            if is_lost(error):
                raise KafkaError(error.code, f"{error.message} The change may be stored: look first.") from None
            raise

    async def ask_about(self, shape: Shape, parts: Sequence[Part], /, **fields: Any) -> list[Any]:
        """The struct or the error of each partition of one topic. The request may be repeated."""
        response = await self.ask(shape.api, **shape.fields(parts), **fields)
        results = shape.results(self.brokers, parts, checked(response) if hasattr(response, "error_code") else response)
        return [_worded(each, parts[0][0].name) if isinstance(each, KafkaError) else each for each in results]

    async def has_lost_login(self) -> bool:
        """Whether the workers reject the password that they have accepted before."""
        try:
            await self.ask("metadata", topics=[])
        except KafkaError as error:
            return error.code is ErrorCode.SASL_AUTHENTICATION_FAILED
        return False

    async def report(
        self, kind: str, name: str = "", ranges: Iterable[tuple[int, int, int]] = (), /, **options: str
    ) -> Any:
        """One of the reports in `reports/index.py`."""
        wanted = [{"partition": number, "start": start, "end": end} for number, start, end in ranges]
        pairs = [{"name": key, "value": value} for key, value in options.items()]
        response = await self.ask("report", report=kind, name=name, ranges=wanted, options=pairs)
        return orjson.loads(checked(response).json)

    async def error(self, result: Any, permission: Permission, name: str) -> KafkaError | None:
        """The error of a result. If the client lacks the `right` on `name`, it says so: some APIs have no message."""
        error = self.brokers.error(result, (permission, name))
        return error and _worded(error, name)

    async def refusal(self, permission: Permission, name: str) -> KafkaError:
        """The error of a worker for a missing right."""
        return self.brokers.refusal(permission, name)


def _worded(error: KafkaError, name: str) -> KafkaError:
    is_bare = error.code in OF_TOPICS and error.message == KafkaError(error.code).message
    return KafkaError(error.code, OF_TOPICS[error.code].format(name)) if is_bare else error
