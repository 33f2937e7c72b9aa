"""The scripts of acks=all behind a proxy that keeps connections open during a failover.

A script can run on the old master, and its WAIT on the new one, which then confirms writes that it never had. So the
token of each script's shard (`library.py`) is read before the script and after WAIT. If it changes, all run again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from redbroker.engine.redis.acked_pipeline import GROUPS_MAX, AckedCommand, AckedPipeline
from redbroker.engine.redis.command import Command, ControlCommand
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.pipeline import Router
from redbroker.engine.redis.service.service import Service
from redbroker.engine.storage import Address


class ServicePipeline(AckedPipeline):
    """Sends scripts to a service, and waits until the replica of the same master has their writes."""

    def __init__(self, router: Router, address: Address, service: Service) -> None:
        super().__init__(router, address)
        self._service = service
        self.count_connections()

    def _send_group(self) -> None:
        if self.connection is not None and self._groups < GROUPS_MAX:
            for script, token in self._read_tokens(self.connection, self._next_group).items():
                script.token = token
        super()._send_group()

    def _read_tokens(self, connection: Connection, commands: Iterable[Command]) -> dict[AckedCommand, ControlCommand]:
        keys = {each: each.prefix.keys[0] for each in commands if isinstance(each, AckedCommand) and each.prefix}
        tokens = {key: ControlCommand(self._loop, "FCALL", self._service.token.sha, 1, key) for key in {*keys.values()}}
        for token in tokens.values():
            connection.submit(token)
        return {script: tokens[key] for script, key in keys.items()}

    def wait_ended(self, count: Any, took_s: float) -> None:
        """Every WAIT counts as late, so that `_verify` follows."""
        super().wait_ended(count, took_s)
        self._late = True
        if isinstance(count, int):
            self._service.replicas[str(self.address)] = count

    def _verify(self) -> None:
        if self.connection is not None:
            after = self._read_tokens(self.connection, self._unverified)
            last = ControlCommand(self._loop, "PING")
            last.add_done_callback(lambda _: self._compare(after))
            self.connection.submit(last)

    def _compare(self, after: dict[AckedCommand, ControlCommand]) -> None:
        scripts = [each for each in self._unverified if each in after]
        tokens = {(each.token.result(), after[each].result()) for each in scripts}
        if all(isinstance(old, bytes) and old == new for old, new in tokens):
            self._unverified = [each for each in self._unverified if each not in after]
            for script in scripts:
                if not script.done():
                    script.set_result((script.reply, script.acked))
        else:
            if any("Function not found" in str(new) for _, new in tokens):
                self._service.load(self)
            self._run_all_again()
