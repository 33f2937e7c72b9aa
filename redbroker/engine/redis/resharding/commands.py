"""The shell commands that move slots, for an administrator to paste. They contain no password.

None of them is `redis-cli --cluster fix`. If two servers have keys of a slot, that first makes the one with more keys
the owner, and only then moves the rest. Meanwhile half a partition is served, and the other server can delete the log.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from math import ceil
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.engine.redis.resharding.nodes import ClusterView, Node

BLOCKED_MS_MAX = 600_000
MIGRATE_SCRIPT = (
    "for _, key in ipairs(redis.call('CLUSTER', 'GETKEYSINSLOT', ARGV[1], 1000000)) do"
    f" redis.call('MIGRATE', ARGV[2], ARGV[3], key, 0, {BLOCKED_MS_MAX}, 'REPLACE', unpack(ARGV, 4)) end"
)
"""A script, because a shell cannot pass binary keys. If both servers have a key, clients use that of the source."""
USER = '"${REDIS_USER:-default}"'


def join_commands(commands: Iterable[str]) -> str:
    """Return a line for each command. One that fails stops the rest."""
    return " &&\n".join(commands)


class MoveCommands:
    """Formats commands for the servers of one cluster."""

    def __init__(self, view: ClusterView) -> None:
        self._method = view.move_method
        self._uses_tls = view.access.tls is not None
        self._needs_login = bool(view.access.password) or view.access.can_change
        self._program = "redis-cli -e"  # with -e, an error reply is an exit code
        if self._uses_tls:
            self._program += " --tls"
        if self._needs_login:
            self._program += f" --user {USER}"

    def describe_login(self) -> str:
        """Return what the commands need to connect, as the end of a sentence. It can be empty."""
        description = ""
        if self._needs_login:
            description += ". First export REDIS_USER and REDISCLI_AUTH: the name and password of an administrator"
        if self._uses_tls:
            description += ". If redis-cli needs certificates, add them after --tls"
        return description

    def move(self, slots: Sequence[int], source: Node, target: Node) -> list[str]:
        """Return the commands that move slots by the best method of the cluster."""
        ranges = " ".join(f"{slot} {slot}" for slot in sorted(slots))
        if self._method == "valkey":
            return [self._format(source, f"CLUSTER MIGRATESLOTS SLOTSRANGE {ranges} NODE {target.id}")]
        if self._method == "redis":  # it rejects an import while another one runs
            is_running = self._format(target, "CLUSTER INFO | grep -q migration_active_tasks:1")
            return [self._format(target, f"CLUSTER MIGRATION IMPORT {ranges}"), f"while {is_running}; do sleep 1; done"]
        return [command for slot in slots for command in self.move_key_by_key(slot, source, target)]

    def move_key_by_key(self, slot: int, source: Node, target: Node) -> list[str]:
        """Return the commands that move a slot with MIGRATE. They also continue a move that has stopped."""
        arguments = f"{slot} {shlex.quote(target.address.host)} {target.address.port}"
        if self._needs_login:
            arguments += f' AUTH2 {USER} "$REDISCLI_AUTH"'
        return [
            self._format(target, f"CLUSTER SETSLOT {slot} IMPORTING {source.id}"),
            self._format(source, f"CLUSTER SETSLOT {slot} MIGRATING {target.id}"),
            self._format(source, f'EVAL "{MIGRATE_SCRIPT}" 0 {arguments}'),
            self._require_no_keys(source, slot),  # it would delete them when it loses the slot
            self._format(target, f"CLUSTER SETSLOT {slot} NODE {target.id}"),
            self._format(source, f"CLUSTER SETSLOT {slot} NODE {target.id}"),
        ]

    def cancel(self, slot: int, source: Node, target: Node) -> list[str]:
        """Return the commands that leave an open slot at its source. They stop if the target has got a key."""
        return [
            self._require_no_keys(target, slot),  # Redis 8.4 counts them only while the slot is open
            self.close(slot, target),
            self._require_no_keys(target, slot),  # a client can have created one meanwhile
            self.close(slot, source),
        ]

    def close(self, slot: int, node: Node) -> str:
        """Return the command with which one server forgets that a slot is moving."""
        return self._format(node, f"CLUSTER SETSLOT {slot} STABLE")

    def allow_large_key(self, target: Node, key_bytes: int) -> str:
        """Return the command that lets a server receive a key of this size and replicate it, until it restarts."""
        limit = f"{ceil(2 * key_bytes / 1e9)}gb"
        receiving = f"proto-max-bulk-len {limit} client-query-buffer-limit {limit}"
        return self._format(target, f"CONFIG SET {receiving} client-output-buffer-limit 'replica {limit} 0 0'")

    def without_failover(self, commands: Sequence[str], node: Node) -> list[str]:
        """Wrap commands, so that no master that MIGRATE blocks is taken for dead. The old timeout always returns."""
        read_timeout = self._format(node, "CONFIG GET cluster-node-timeout | grep -x '[0-9][0-9]*'")
        address = shlex.quote(f"{node.address.host}:{node.address.port}")
        set_timeout = f"{self._program} --cluster call {address} CONFIG SET cluster-node-timeout"
        restore_timeout = shlex.quote(f"sleep 1; {set_timeout} $node_timeout")  # first, late pings get their replies
        *first_commands, last_command = commands
        return [
            f"(node_timeout=$({read_timeout})",
            f"trap {restore_timeout} EXIT INT",
            f"{set_timeout} {BLOCKED_MS_MAX}",
            *first_commands,
            f"{last_command})",
        ]

    def _require_no_keys(self, node: Node, slot: int) -> str:
        return self._format(node, f"CLUSTER COUNTKEYSINSLOT {slot} | grep -x 0")

    def _format(self, node: Node, command: str) -> str:
        return f"{self._program} -h {shlex.quote(node.address.host)} -p {node.address.port} {command}"
