"""The scripts of acks=all behind a proxy that keeps connections open during a failover.

A script can run on the old master, and its WAIT on the new one, which then confirms writes that it never had. So the
token of each script's shard (`library.py`) is read before the script and after WAIT. If it changes, all run again.
"""

from collections.abc import Iterable
from typing import Any

from redbroker.engine.redis.acked_pipeline import AckedCommand, AckedPipeline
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
        self.count_all_clients()

    def _send_group(self) -> None:
        """Send the collected scripts and their WAIT, after requesting the token of each script's shard.

        The token is a value that changes at a failover. It is read again after WAIT, and the two values are compared.
        """
        if self.connection is not None and self._may_send_group:
            for script, token in self._read_tokens(self.connection, self._next_group).items():
                script.token = token
        super()._send_group()

    def _read_tokens(self, connection: Connection, commands: Iterable[Command]) -> dict[AckedCommand, ControlCommand]:
        """Request the token of each script's shard, and return these requests by script.

        The token is a value that changes when the shard fails over or restarts. Scripts with the same first key share
        one request.
        """
        request_by_key: dict[bytes, ControlCommand] = {}
        request_by_script: dict[AckedCommand, ControlCommand] = {}
        for command in commands:
            if not isinstance(command, AckedCommand) or not command.prefix:
                continue
            key = command.prefix.keys[0]
            if key not in request_by_key:
                request_by_key[key] = ControlCommand(self._loop, "FCALL", self._service.token.sha, 1, key)
                connection.submit(request_by_key[key])
            request_by_script[command] = request_by_key[key]
        return request_by_script

    def handle_wait_reply(self, count: Any, took_s: float) -> None:
        """Keep the reply to WAIT, and store it as the number of this master's replicas, which the service hides.

        The WAIT is always marked as late, because that makes the pipeline check for a failover before its scripts end.
        Behind a proxy, a script and its WAIT can run on different masters.
        """
        super().handle_wait_reply(count, took_s)
        self._wait_was_late = True
        if isinstance(count, int):
            self._service.replicas[str(self.address)] = count

    def _start_verification(self) -> None:
        """Check that no failover has happened since the acknowledged scripts ran.

        This requests the token of each script's shard again: a value that a failover changes. Replies arrive in order,
        so all tokens are there when the PING after them returns. They are compared then.
        """
        if self.connection is not None:
            tokens_after = self._read_tokens(self.connection, self._unverified)
            ping = ControlCommand(self._loop, "PING")
            ping.add_done_callback(lambda _: self._compare_tokens(tokens_after))
            self.connection.submit(ping)

    def _compare_tokens(self, tokens_after: dict[AckedCommand, ControlCommand]) -> None:
        """End the scripts if each shard has the same token as before they ran. Otherwise run all scripts again.

        A changed token shows a failover or a restart, which may have lost their writes.
        """
        scripts = [script for script in self._unverified if script in tokens_after]
        token_pairs = {(script.token.result(), tokens_after[script].result()) for script in scripts}
        if all(isinstance(old, bytes) and old == new for old, new in token_pairs):
            self._unverified = [script for script in self._unverified if script not in tokens_after]
            for script in scripts:
                if not script.done():
                    script.set_result((script.reply, script.acked))
        else:
            if any("Function not found" in str(new) for _, new in token_pairs):
                self._service.load_library(self)
            self._run_all_again()
