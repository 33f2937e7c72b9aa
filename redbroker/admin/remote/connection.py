"""The connection of a command to one worker. Each worker serves all requests, so another one can replace it."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, cast

from redbroker.admin.reports.report_json import LIMITS_OPTION, parse_report
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import Brokers, is_lost, raise_if_error

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange
    from redbroker.admin.reports.catalog import Report
    from redbroker.client.remote.channel import ApiOrName
    from redbroker.client.remote.leaders import Part, PartitionApi
    from redbroker.security.permissions import Permission

RETRY_S = 30.0
"""For so long, a request is repeated. So after a worker that hangs, another one still gets it."""
TOPIC_MESSAGES = {
    ErrorCode.UNKNOWN_TOPIC_ID: "The topic {} was deleted meanwhile. If it exists again, repeat the command.",
    ErrorCode.NOT_LEADER_OR_FOLLOWER: "The worker cannot reach Redis for {}, or it stops.",
}
"""Messages for errors that some responses have only as a code. `{}` is the name of the topic."""


class PortConnection:
    """Sends requests to a worker, and repeats those that get no response."""

    def __init__(self, brokers: Brokers) -> None:
        self.brokers = brokers

    async def ask(self, api: ApiOrName, /, **fields: Any) -> Any:
        """Send a request, and return its response. If the connection is lost, repeat it for up to `RETRY_S`."""
        backoff = Backoff(0.05, 1.0)
        return await backoff.retry(lambda: self.brokers.ask(api, **fields), is_lost, within_s=RETRY_S)

    async def ask_once(self, api: ApiOrName, /, **fields: Any) -> Any:
        """Send a request that is never repeated, and return its response.

        This is for a change that would fail the second time, or undo the change of another client. If the connection is
        lost, the error says that the change may be stored.
        """
        # The worker may have closed an idle connection. This harmless request can be repeated, so it opens a new one
        # before the change is sent.
        await self.ask("metadata", topics=[])
        try:
            return await self.brokers.ask(api, **fields)
        except KafkaError as error:
            if is_lost(error):
                raise KafkaError(error.code, f"{error.message} The change may be stored: look first.") from None
            raise

    async def ask_about_partitions(self, shape: PartitionApi, parts: Sequence[Part], /, **fields: Any) -> list[Any]:
        """Send a request about partitions of one topic. Return for each its struct of the response, or its error.

        `shape` names the API, and says how its request and response list partitions. Each of `parts` is a tuple of a
        topic, a partition, and the request fields for that partition. The request is repeated if the connection is
        lost. An error code of the whole response is raised.
        """
        response = await self.ask(shape.api, **shape.build_fields(parts), **fields)
        if hasattr(response, "error_code"):
            raise_if_error(response)
        results = []
        for result in shape.parse_results(self.brokers, parts, response):
            if isinstance(result, KafkaError):
                topic, _, _ = parts[0]  # all parts have the same topic
                result = _add_message(result, topic.name)
            results.append(result)
        return results

    async def has_lost_login(self) -> bool:
        """Return whether the workers now reject the password that they have accepted before."""
        try:
            await self.ask("metadata", topics=[])
        except KafkaError as error:
            return error.code is ErrorCode.SASL_AUTHENTICATION_FAILED
        return False

    async def load_report[Result](
        self, report: Report[Result], name: str = "", ranges: Iterable[PartitionRange] = (), /, **options: str
    ) -> Result:
        """Ask the worker for a report of `reports/catalog.py`, and return its parsed JSON."""
        range_structs = [{"partition": partition, "start": start, "end": end} for partition, start, end in ranges]
        options[LIMITS_OPTION] = "yes"
        option_structs = [{"name": key, "value": value} for key, value in options.items()]
        response = await self.ask("report", report=report.name, name=name, ranges=range_structs, options=option_structs)
        return cast("Result", parse_report(bytes(raise_if_error(response).json)))

    def parse_error(self, result: Any, permission: Permission, name: str) -> KafkaError | None:
        """Return the error in a struct of a response, or None if it has none.

        Some APIs have no error messages. So if the worker has denied the request, the message is built here, and says
        that the client lacks `permission` on the resource `name`.
        """
        error = self.brokers.find_error(result, (permission, name))
        return _add_message(error, name) if error else None

    def build_permission_error(self, permission: Permission, name: str) -> KafkaError:
        """Return the error that a worker sends if the client lacks this permission on the resource `name`."""
        return self.brokers.make_permission_error(permission, name)


def _add_message(error: KafkaError, topic_name: str) -> KafkaError:
    """Return the error with its message from `TOPIC_MESSAGES`, if it has only the default message of its code."""
    if error.code in TOPIC_MESSAGES and error.message == KafkaError(error.code).message:
        return KafkaError(error.code, TOPIC_MESSAGES[error.code].format(topic_name))
    return error
