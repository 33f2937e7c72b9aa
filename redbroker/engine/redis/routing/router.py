"""What pipelines need from the storage: new connections, and a decision about each rejected command."""

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

import hiredis

from redbroker.base.errors import ErrorCode
from redbroker.base.folded_log import RateLimitedLog
from redbroker.engine.keys import MetaKeys
from redbroker.engine.redis.acked_pipeline import AckedPipeline
from redbroker.engine.redis.command import Command
from redbroker.engine.redis.connection import Connection, open_connection
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.reply_errors import TOO_OLD, TRANSIENT, UNSETTLED, code_of, is_unknown, translate
from redbroker.engine.redis.routing.epochs import EpochConfirmer
from redbroker.engine.redis.routing.masters import Masters
from redbroker.engine.redis.routing.node import Node
from redbroker.engine.redis.routing.retry_queue import RetryQueue
from redbroker.engine.redis.routing.route_table import Refusal, RouteTable
from redbroker.engine.redis.routing.script_cache import ScriptCache
from redbroker.engine.redis.service.pipeline import ServicePipeline
from redbroker.engine.redis.service.service import INFO_PROBE, Service
from redbroker.engine.redis.target import Target
from redbroker.engine.redis.topology import Topology, read_redirect
from redbroker.engine.storage import Address, Argument, Storage
from redbroker.settings.config import Settings

if TYPE_CHECKING:
    from redbroker.engine.redis.extensions import Voters

RETRY_DELAY_S = 0.01
RETRY_DELAY_DOUBLINGS_MAX = 4
UNKNOWN_ERROR_SHARE = 0.8
"""For this part of `storage_timeout_ms`, an unknown error is retried. So the caller gets that error, not a timeout."""
REJECTED_WRITES = {"OOM", "MISCONF", "NOREPLICAS"}
"""Errors of a master whose memory or disk is full, or that lacks replicas. An operator must act."""
COUNTED_ERRORS = TRANSIENT | REJECTED_WRITES | {"MOVED", "ASK", "NOSCRIPT", "READONLY"}
OPEN_SLOT = (
    "Redis is moving slot {} key by key, and cannot serve it until that ends. If the move was interrupted, run"
    " `redbroker doctor`: it prints the commands that end it. Do not use --cluster fix, which can lose records."
)

log = logging.getLogger(__name__)


class CommandRouter:
    """Implements `pipeline.Router`. It creates the pipelines of each master, and starts to connect to the masters."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        target: Target,
        topology: Topology,
        scripts: ScriptCache,
        voters: Voters | None,
    ) -> None:
        self.settings = settings
        self.stats = storage.stats
        self.target = target
        self.routes = RouteTable(settings, has_voters=storage.keeps_in_sync)
        find_masters = partial(voters.discover if voters else discover, target)
        self.masters = Masters(target, topology, find_masters, self.routes, self._create_node, storage.idleness)
        self.epochs = EpochConfirmer(storage)
        self.sends_info_probe = True
        """Whether a new connection checks that scripts may run INFO. Only needed while the storage opens."""
        self._storage = storage
        self._scripts = scripts
        self._voters = voters
        self._rejections_log = RateLimitedLog(log)
        self.masters.apply(topology)

    # --- connections ---------------------------------------------------------------------------------------------

    def _create_node(self, address: Address) -> Node:
        """Create the pipelines to a master. How acks=all waits depends on whether there is a service, or voters."""
        topology = self.masters.topology
        pipeline = Pipeline(self, address)
        acked: AckedPipeline
        if self._storage.service:
            acked = ServicePipeline(self, address, self._storage.service)
        elif self._voters is None:
            acked = AckedPipeline(self, address)
        else:
            acked = self._voters.create_pipeline(self, address, topology.copies_key(address))
        return Node(address, pipeline, acked)

    def switch_to_service(self, service: Service) -> None:
        """Replace the acks=all pipelines of the existing nodes by those for a service that forbids INFO in scripts."""
        self.masters.unnamed_reason = "the service hides its replicas"
        for node in self.masters.nodes.values():
            node.acked = ServicePipeline(self, node.address, service)
        self.masters.apply(self.masters.topology)

    async def open_connection(self, pipeline: Pipeline) -> Connection:
        """Connect a pipeline, and load the scripts that were called: EVALSHA then rarely fails with NOSCRIPT."""
        commands: list[tuple[Argument, ...]] = [
            ("SCRIPT", "LOAD", script.source) for script in self._scripts.called.values()
        ]
        if self.sends_info_probe:
            commands.append(("EVAL", INFO_PROBE, 1, MetaKeys(self.settings.key_prefix).topics))
        return await open_connection(
            pipeline.address,
            self.target.access,
            pipeline,
            timeout_s=self.settings.storage_timeout_ms / 1000,
            pending_max=self.settings.storage_pending_max,
            commands=commands,
            to_master=self.masters.topology.follows_address,
        )

    # --- error replies -------------------------------------------------------------------------------------------

    def handle_rejection(self, pipeline: Pipeline, command: Command, error: hiredis.ReplyError) -> None:
        """Redirect a rejected command, send it again, or end it with a `KafkaError`."""
        error_message = str(error)
        code = code_of(error_message)
        service = self._storage.service
        if code in COUNTED_ERRORS:
            self.stats.refusals[code] = self.stats.refusals.get(code, 0) + 1
        if code in ("MOVED", "ASK"):
            self._redirect(pipeline, command, error_message)
        elif code == "NOSCRIPT" and command.prefix is not None:
            command.payload = command.prefix.with_source(command.payload)
            self.routes.retry(pipeline, command)
        elif service and error_message.startswith("ERR Function not found") and command.prefix is not None:
            service.load_library(pipeline)  # on a managed service, Redis functions replace some scripts
            self.routes.retry(pipeline, command, RETRY_DELAY_S)
        elif code == UNSETTLED:  # a script refuses to run until replicas have its partition's new leader epoch
            self.epochs.confirm_soon(error_message)
            self.routes.retry(pipeline, command, RETRY_DELAY_S)
        elif code == "TRYAGAIN" and self.masters.topology.is_redis_cluster:  # its slot is being moved
            self._retry_in_open_slot(pipeline, command)
        elif code in TRANSIENT:  # such as LOADING, READONLY or CLUSTERDOWN
            self.masters.refresh_soon()
            self._retry_with_backoff(pipeline, command)
        elif is_unknown(error_message) and not command.may_be_forbidden:
            # Probably a proxy's own error. For a command that proxies often forbid, it counts as final.
            self._handle_unknown_error(pipeline, command, error_message)
        else:
            self._fail(pipeline, command, code, error_message)

    def _retry_with_backoff(self, pipeline: Pipeline, command: Command, failure: str = "") -> None:
        doublings = min(command.attempts, RETRY_DELAY_DOUBLINGS_MAX)
        self.routes.retry(pipeline, command, RETRY_DELAY_S * 2**doublings, failure=failure)

    def _retry_in_open_slot(self, pipeline: Pipeline, command: Command) -> None:
        """Send a command again whose slot is moving key by key. If its retries end, log how to end the move.

        Nothing can serve such a slot safely: a key that a script misses on one master may be on the other.
        """
        failure = OPEN_SLOT.format(command.slot)
        self._retry_with_backoff(pipeline, command, failure)
        if command.done() and not command.cancelled():
            self._rejections_log.add("open slot", logging.WARNING, "%s", failure)

    def _handle_unknown_error(self, pipeline: Pipeline, command: Command, error_message: str) -> None:
        """Open a new connection, and send the command again while it has time. Otherwise fail it with its error.

        The command may have run, as after a lost connection. So one that must not run twice fails at once.
        """
        kafka_code, message = translate(error_message)
        self.masters.refresh_soon()
        pipeline.renew_connection(message)
        command.may_have_run = True
        timeout_s = self.settings.storage_timeout_ms / 1000
        age_s = asyncio.get_running_loop().time() - command.created_s
        if command.once or age_s >= UNKNOWN_ERROR_SHARE * timeout_s:
            command.fail(kafka_code, message)
            return
        command.retry_until_s = command.created_s + timeout_s
        self._retry_with_backoff(pipeline, command)

    def _fail(self, pipeline: Pipeline, command: Command, code: str, error_message: str) -> None:
        """End a command with an error that no retry can fix, and note what the error shows about the server."""
        kafka_code, message = translate(error_message)
        if code == "CROSSSLOT":  # the address is a proxy for several servers
            self._storage.mixes_slots = False  # from now on, each script gets keys of only one slot
        if code in REJECTED_WRITES:
            address = pipeline.address
            self._rejections_log.add((address, code), logging.WARNING, "%s rejects writes. %s", address, message)
        if code == TOO_OLD:
            self.routes.refusal = Refusal(message)  # this version would misread the data, so all later commands fail
        if kafka_code is ErrorCode.NOT_ENOUGH_REPLICAS:
            self.masters.refresh_soon()  # a former master has no replicas, and scripts check that before they write
        has_lost_data = code == ErrorCode.KAFKA_STORAGE_ERROR.name  # our scripts return this code for nothing else
        command.fail(kafka_code, message, kind="redis_lost_data" if has_lost_data else "")

    def _redirect(self, pipeline: Pipeline, command: Command, error_message: str) -> None:
        """Follow MOVED, which gives a slot another master, or ASK, which sends only this command elsewhere."""
        slot, address = read_redirect(error_message, pipeline.address)
        # With voters, a replica that is being promoted still redirects to its former master. That is not followed.
        is_former_master = self._storage.keeps_in_sync and address not in self.masters.nodes
        if not self.masters.topology.is_redis_cluster:  # the server has become a cluster since the last refresh
            self.masters.refresh_soon()  # it finds the cluster, unless Sentinel or voters name the master
            self.routes.retry(pipeline, command, RETRY_DELAY_S, failure=self._describe_new_cluster(pipeline.address))
        elif address is None or is_former_master:  # None: Redis does not know the host yet
            self.masters.refresh_soon()
            self.routes.retry(pipeline, command, RETRY_DELAY_S)
        elif error_message.startswith("MOVED"):
            self.routes.set_owner(slot, slot, self.masters.ensure_node(address))
            self.masters.refresh_soon()
            self.routes.retry(pipeline, command)
        else:
            self._ask(pipeline, command, address)

    def _describe_new_cluster(self, address: Address) -> str:
        problem = f"Redis {address} has become part of a Redis Cluster"
        if self.masters.topology.follows_address:
            return f"{problem}, whose slots this process has not read yet. If this lasts, its log has the cause."
        return f"{problem}. Let storage_url name the servers of that cluster, and restart this process."

    def _ask(self, pipeline: Pipeline, command: Command, address: Address) -> None:
        """Send a command to the master that imports its slot."""
        failure = OPEN_SLOT.format(command.slot)
        if isinstance(self.routes.get_route(command), RetryQueue):
            self.routes.retry(pipeline, command, failure=failure)  # earlier commands of the slot must go first
        elif self.routes.admit_retry(command, failure):
            node = self.masters.ensure_node(address)
            waits_for_replicas = self.routes.select_routes(command) is self.routes.acked
            destination = node.acked if waits_for_replicas else node.pipeline
            destination.submit_asking(command)
