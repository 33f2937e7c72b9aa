"""Frees a broadcast handler that waits for the transaction of a dead producer."""

from redbroker.base.periodic import repeat
from redbroker.engine import Engine

CHECK_S = 5.0


async def watch_open_transactions(engine: Engine) -> None:
    """Let this process watch timeouts as other readers do, once a transaction has held it up for long. Never returns.

    Without workers, only such a process aborts a transaction that has timed out. But it polls Redis much more, so it
    does not begin without a reason. This check sends no request.
    """
    earlier_waits: set[object] = set()

    def check() -> None:
        nonlocal earlier_waits
        partitions = [partition for partition in engine.log.partitions.held_up if partition.first_open_offset >= 0]
        waits: set[object] = {(partition, partition.first_open_offset) for partition in partitions}
        if waits & earlier_waits:
            engine.watch_timeouts()
        earlier_waits = waits

    await repeat("The check for open transactions", check, CHECK_S)
