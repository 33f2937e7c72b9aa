"""The shell commands that move slots, for an administrator to paste. They contain no password.

None of them is `redis-cli --cluster fix`. If two servers have keys of a slot, that first makes the one with more keys
the owner, and only then moves the rest. Meanwhile half a partition is served, and the other server can delete the log.
"""

import shlex
from collections.abc import Iterable, Sequence
from math import ceil
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.engine.redis.resharding.nodes import ClusterView, Node

BLOCKED_MS_MAX = 600_000
MIGRATE_SCRIPT = (
    "for _, key in ipairs(redis.call('CLUSTER', 'GETKEYSINSLOT', ARGV[1], 1000000)) do"
    f" redis.call('MIGRATE', ARGV[2], ARGV[3], key, 0, {BLOCKED_MS_MAX}, unpack(ARGV, 4)) end"
)
"""A script, because a shell cannot pass binary keys."""
OWNS_SLOT_AWK = (
    '/myself/ { for (i = 9; i <= NF; i++) { n = split($i, ends, "-"); owns += ends[1] <= slot && slot <= ends[n] } }'
    ' END { if (!owns) { print "The slots have NOT moved: see the logs of both masters."; exit 1 } }'
)
"""Reads CLUSTER NODES."""
STILL_PAUSED = "Failovers are STILL PAUSED: run redbroker doctor"
USER = '"${REDIS_USER:-default}"'


def join_commands(commands: Iterable[str]) -> str:
    """Return a line for each command. One that fails stops the rest."""
    return " &&\n".join(commands)


class MoveCommands:
    """Formats commands for the servers of one cluster."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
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
        """Return the commands that move slots by the best method of the cluster.

        That is the atomic move of Valkey or of Redis, with a loop that waits for its end, or else MIGRATE for each key.
        A last command checks that the target owns the slots. Without voters, its failovers are paused meanwhile.
        """
        ranges = " ".join(f"{slot} {slot}" for slot in sorted(slots))
        if self._method == "valkey":
            commands = [self._format(source, f"CLUSTER MIGRATESLOTS SLOTSRANGE {ranges} NODE {target.id}")]
            states = self._format(source, "CLUSTER GETSLOTMIGRATIONS | grep -x -A1 state")
            commands.append(f"while {states} | grep -qvxE 'state|--|success|failed|cancelled'; do sleep 1; done")
        elif self._method == "redis":
            commands = [self._format(target, f"CLUSTER MIGRATION IMPORT {ranges}")]
            is_running = self._format(target, "CLUSTER INFO | grep -q migration_active_tasks:1")
            commands.append(f"while {is_running}; do sleep 1; done")
        else:
            commands = [command for slot in slots for command in self.move_key_by_key(slot, source, target)]
        # An atomic move takes all its slots or none.
        commands.append(self._format(target, f"CLUSTER NODES | awk -v slot={slots[0]} '{OWNS_SLOT_AWK}'"))
        return self.hold_replicas(commands, target)

    def hold_replicas(self, commands: list[str], target: Node) -> list[str]:
        """Wrap a move, so that no replica of its target is promoted before it has the moved keys.

        After an error or Ctrl-C, failovers stay paused, because the servers may continue the move. A replica that is
        paused already stays so: that can be on purpose.
        """
        replicas = [node for node in self._view.nodes.values() if node.master_id == target.id and node.info]
        if not replicas or self._view.has_voters:  # voters have their own pause
            return commands
        lines = [f"(trap 'echo {STILL_PAUSED}' EXIT", "trap 'exit 1' INT"]
        lines += [self._format(replica, "CONFIG SET cluster-replica-no-failover yes") for replica in replicas]
        lines += commands
        for replica in replicas:
            if not replica.is_failover_paused:
                lines += self.resume_failover(replica, target)
        if any(replica.is_failover_paused for replica in replicas):
            lines.append(f"echo {STILL_PAUSED}")
        return [*lines, "trap - EXIT)"]

    def resume_failover(self, replica: Node, master: Node) -> list[str]:
        """Return the commands that wait until a replica has caught up, and then let it be promoted."""
        master_offset = self._format(master, "ROLE | sed -n 2p")
        replica_offset = self._format(replica, "ROLE | tail -n 1")
        return [
            f"until offset=$({master_offset} | grep -x '[0-9][0-9]*'); do sleep 1; done",
            f'until [ "$({replica_offset})" -ge "$offset" ]; do sleep 1; done',
            self._format(replica, "CONFIG SET cluster-replica-no-failover no"),
        ]

    def move_key_by_key(self, slot: int, source: Node, target: Node) -> list[str]:
        """Return the commands that move a slot with MIGRATE. They also continue a move that has stopped.

        If the source shows the move, a key that both have is a copy, and is replaced. A source that has forgotten the
        move, as after a failover, can have begun a second log. Then the commands print the common keys, and stop.
        """
        arguments = f"{slot} {shlex.quote(target.address.host)} {target.address.port}"
        opening = [self._format(target, f"CLUSTER SETSLOT {slot} IMPORTING {source.id}")]
        if slot in source.migrating:
            arguments += " REPLACE"
        else:
            listings = "; ".join(
                self._format(node, f"CLUSTER GETKEYSINSLOT {slot} 1000000") for node in (source, target)
            )
            opening.append(f"! ({listings}) | sort | uniq -d | grep -a .")
            if slot in target.importing:  # it has ignored all news about the owner of this slot
                opening.append(self._format(target, f"CLUSTER SETSLOT {slot} NODE {source.id}"))
        if self._needs_login:
            arguments += f' AUTH2 {USER} "$REDISCLI_AUTH"'
        return [
            *opening,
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
            f"trap {restore_timeout} EXIT",
            "trap 'exit 1' INT",
            f"{set_timeout} {BLOCKED_MS_MAX}",
            *first_commands,
            f"{last_command})",
        ]

    def _require_no_keys(self, node: Node, slot: int) -> str:
        return self._format(node, f"CLUSTER COUNTKEYSINSLOT {slot} | grep -x 0")

    def _format(self, node: Node, command: str) -> str:
        return f"{self._program} -h {shlex.quote(node.address.host)} -p {node.address.port} {command}"
