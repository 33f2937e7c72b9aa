"""Lets a worker wait for the results of jobs, with WaitForResult.

A worker handles the requests of a connection one after another, so each wait has a connection to itself. A process has
only a few of these. Further callers poll: their reads share a request, which is cheaper for many results.
"""

import asyncio
import math
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.features.jobs.apis import WAIT_FOR_RESULT

if TYPE_CHECKING:
    from redbroker.features.jobs.remote.calls import QueueCalls

CONNECTIONS_MAX = 4
LATE_S = 0.5
"""A response that is so much later than the end of its wait is given up."""
PAUSE_S = 5.0
"""After a failed request, all callers poll for so long. The worker may reject further connections."""


class Waited(NamedTuple):
    """The encoded result of a job, or None. Without a result, `has_waited` says whether the time has passed."""

    result: bytes | None = None
    has_waited: bool = False


class ResultWaits:
    """The waits for results of one process."""

    def __init__(self, calls: QueueCalls) -> None:
        self._calls = calls
        # The last name is used first, so that one caller after another needs only one connection.
        self._free_names = [f"job results {number}" for number in range(CONNECTIONS_MAX)]
        self._paused_until_s = -math.inf

    async def wait(self, queue: str, job_id: str, wait_s: float) -> Waited:
        """Let a worker wait for the result of a job, for at most `wait_s`. Return at once if that is not possible.

        It raises no KafkaError: if an error lasts, the caller's next read gets it, too.
        """
        brokers = self._calls.brokers
        now_s = asyncio.get_running_loop().time
        if not self._free_names or now_s() < self._paused_until_s or not brokers.has_api(WAIT_FOR_RESULT):
            return Waited()
        connection_name = self._free_names.pop()
        try:
            async with asyncio.timeout(wait_s + LATE_S):
                response = await self._calls.send_request(
                    WAIT_FOR_RESULT,
                    connection_name=connection_name,
                    wait_s=wait_s,
                    queue=queue,
                    job_id=job_id,
                    max_wait_ms=math.ceil(wait_s * 1000),
                )
        except KafkaError, TimeoutError:
            self._paused_until_s = now_s() + PAUSE_S
            brokers.close_named_connections(connection_name)
            return Waited()
        except asyncio.CancelledError:
            brokers.close_named_connections(connection_name)  # the next request would wait behind this one
            raise
        finally:
            self._free_names.append(connection_name)
        return Waited(bytes(response.value) or None, response.has_waited)
