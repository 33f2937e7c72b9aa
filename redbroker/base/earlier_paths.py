"""Lets programs import modules by their paths in earlier releases. If you move a released module, add it to `MOVED`."""

import sys
from collections.abc import Mapping, MutableSequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from importlib.abc import Loader, PathEntryFinder

MOVED: Mapping[str, str] = {
    "admin.markers": "admin.letter_closers",
    "admin.queue_removal": "features.jobs.admin.queue_removal",
    "admin.queues": "features.jobs.admin.queues",
    "admin.renames": "admin.visible_renames",
    "admin.reports.applications": "features.streams.admin.applications",
    "admin.reports.delayed_jobs": "features.jobs.admin.delayed_reports",
    "admin.reports.job_sets": "features.jobs.admin.set_reports",
    "admin.reports.queue_limits": "features.jobs.admin.limit_reports",
    "admin.reports.queues": "features.jobs.admin.queue_reports",
    "admin.reports.stream_backlog": "features.streams.admin.backlog",
    "admin.reports.streams": "features.streams.admin.reports",
    "admin.skipped": "admin.groups",
    "admin.streams": "features.streams.admin.reset",
    "admin.succession": "admin.renaming.succession",
    "app.calls.followed_sets": "app.calls.after_set",
    "app.calls.permit": "features.jobs.app.permit",
    "app.calls.processes": "features.jobs.app.processes",
    "app.calls.result_waits": "features.jobs.app.result_waits",
    "app.calls.soft_timeout": "features.jobs.app.soft_timeout",
    "app.declarations.streams": "features.streams.app.declarations",
    "app.handlers.record_marks": "app.handlers.fast_recovery",
    "app.jobs": "features.jobs.app",
    "app.jobs.starting": "features.jobs.app",
    "app.jobs.unique": "features.jobs.app",
    "app.outbox": "features.outbox",
    "app.outbox.embedded_marks": "features.outbox.embedded_origins",
    "app.outbox.marks": "features.outbox.origins",
    "app.outbox.sessions": "features.outbox",
    "app.outbox.sessions.connections": "features.outbox.session_connections",
    "app.outbox.sessions.turns": "features.outbox.session_turns",
    "app.outbox.timing": "features.outbox",
    "app.renaming": "admin.renaming",
    "app.renaming.former_name": "app.handlers.former_name",
    "app.sending.copies": "app.calls.failed_records",
    "app.sending.send_batches": "features.jobs.app.send_batches",
    "app.streams": "features.streams.app",
    "app.streams.metrics": "app.hosting.feature_metrics",
    "app.values.class_names": "features.schemas.app.class_names",
    "app.values.plain_values": "features.schemas.app.plain_values",
    "app.values.round_trip": "features.schemas.app.round_trip",
    "app.values.schema_conversions": "features.schemas.app.schema_conversions",
    "app.values.topic_schema": "features.schemas.app.topic_schema",
    "broker.api.call_queues": "features.jobs.requests.call_queues",
    "broker.api.change_queue": "features.jobs.requests.change_queue",
    "broker.api.lock_jobs": "features.jobs.requests.lock_jobs",
    "broker.api.wait_for_result": "features.jobs.requests.wait_for_result",
    "broker.listeners": "security.listeners",
    "broker.metrics.quorum": "features.quorum.metrics",
    "broker.metrics.tier": "features.tier.metrics",
    "broker.requests.queue_arguments": "features.jobs.requests.arguments",
    "broker.requests.queue_calls": "features.jobs.requests.calls",
    "broker.requests.queue_permissions": "features.jobs.requests.permissions",
    "broker.requests.queue_quotas": "broker.requests.load_quotas",
    "broker.requests.queue_results": "features.jobs.requests.results",
    "broker.requests.queue_sets": "features.jobs.requests.sets",
    "broker.state.copies": "broker.state.replicas",
    "client.admin": "admin.client",
    "client.app.app": "app.app",
    "client.app.batch_context": "app.handlers.batch_context",
    "client.app.blocking_sends": "app.sending.blocking_sends",
    "client.app.blocking_test": "app.testing.blocking_test",
    "client.app.commits": "app.handlers.commits",
    "client.app.context": "app.calls.context",
    "client.app.copies": "app.calls.failed_records",
    "client.app.finished_retries": "app.handlers.finished_retries",
    "client.app.hooks": "app.calls.hooks",
    "client.app.log_fields": "app.calls.log_fields",
    "client.app.orphaned_retries": "app.handlers.orphaned_retries",
    "client.app.outbox": "app.sending.result_buffer",
    "client.app.own_topics": "app.topics.own_topics",
    "client.app.probes.server": "app.hosting.probes.server",
    "client.app.processes.child": "features.jobs.app.processes.child",
    "client.app.processes.child_loop": "features.jobs.app.processes.child_loop",
    "client.app.processor": "app.handlers.processor",
    "client.app.queues.blocking_queue": "features.jobs.app.blocking_queue",
    "client.app.queues.dead_jobs": "features.jobs.app.dead_jobs",
    "client.app.queues.finished_jobs": "features.jobs.app.finished_jobs",
    "client.app.queues.function": "features.jobs.app.function",
    "client.app.queues.job": "features.jobs.app.job",
    "client.app.queues.job_processor": "features.jobs.app.job_processor",
    "client.app.queues.job_results": "features.jobs.app.job_results",
    "client.app.queues.locked_partition": "features.jobs.app.locked_partition",
    "client.app.queues.membership": "features.jobs.app.membership",
    "client.app.queues.queue": "features.jobs.app.queue",
    "client.app.queues.runner": "features.jobs.app.runner",
    "client.app.queues.scheduler": "features.jobs.app.scheduler",
    "client.app.queues.sent_job": "features.jobs.app.sent_job",
    "client.app.queues.waiting_jobs": "features.jobs.app.waiting_jobs",
    "client.app.retries": "app.retries",
    "client.app.runner": "app.handlers.runner",
    "client.app.stream_failures": "features.streams.app.failures",
    "client.app.streams": "features.streams.app.runner",
    "client.app.testing": "app.testing.app_test",
    "client.app.topic_schema": "features.schemas.app.topic_schema",
    "client.app.topics": "app.topics.creation",
    "client.app.typed_topic": "app.declarations.typed_topic",
    "client.records": "admin.records",
    "config": "settings.config",
    "console.process": "console.hosting.process",
    "console.serving": "console.hosting.serving",
    "console.verdict": "console.problem_report",
    "engine.cluster.changes": "engine.audit.changes",
    "engine.cluster.creators": "engine.metadata.creators",
    "engine.cluster.durability": "engine.metadata.durability",
    "engine.cluster.own_rules": "engine.metadata.own_rules",
    "engine.cluster.pressure": "engine.health.pressure",
    "engine.cluster.security": "engine.metadata.security",
    "engine.cluster.stored_audit": "engine.audit.stored_audit",
    "engine.cluster.topics": "engine.metadata.topics",
    "engine.cluster.workers": "engine.metadata.workers",
    "engine.groups.key_reports": "engine.reports.key_reports",
    "engine.groups.outage_reports": "engine.reports.outage_reports",
    "engine.groups.service_reporter": "engine.reports.service_reporter",
    "engine.groups.service_reports": "engine.reports.service_reports",
    "engine.janitor.finished": "features.jobs.storage.finished",
    "engine.janitor.unique_keys": "features.jobs.storage.unique_keys",
    "engine.log.dead_letter_marks": "engine.log.dead_letter_states",
    "engine.log.delayed_jobs": "features.jobs.storage.delayed_jobs",
    "engine.metadata.mirrors": "features.mirror.heartbeats",
    "engine.quorum": "features.quorum",
    "engine.redis.in_sync_copies": "features.quorum.redis.in_sync_copies",
    "engine.redis.in_sync_pipeline": "features.quorum.redis.in_sync_pipeline",
    "engine.redis.quorum_checks": "features.quorum.redis.checks",
    "engine.shares.activity": "engine.reports.activity",
    "engine.shares.cancelled_jobs": "features.jobs.storage.cancelled_jobs",
    "engine.shares.deliveries": "features.jobs.storage.deliveries",
    "engine.shares.job_sets": "features.jobs.storage.job_sets",
    "engine.shares.key_names": "features.jobs.rules.key_names",
    "engine.shares.limits": "features.jobs.storage.limits",
    "engine.shares.parking": "features.jobs.storage.parking",
    "engine.shares.results": "features.jobs.storage.results",
    "engine.shares.schedules": "features.jobs.storage.schedules",
    "engine.streams": "features.streams.storage",
    "engine.tier": "features.tier",
    "errors": "base.errors",
    "jobs": "features.jobs.storage",
    "jobs.expiry": "features.jobs.rules.expiry",
    "jobs.levels": "features.jobs.rules.levels",
    "jobs.local_times": "features.jobs.rules.local_times",
    "jobs.option_levels": "features.jobs.rules.option_levels",
    "jobs.records": "features.jobs.rules.records",
    "jobs.set_ids": "features.jobs.rules.set_ids",
    "jobs.timetable": "features.jobs.rules.timetable",
    "jobs.unique_purpose": "features.jobs.rules.unique_purpose",
    "machines": "engine.rules",
    "machines.quorum": "features.quorum.rules",
    "machines.streams": "engine.rules.streams_groups",
    "operations": "admin",
    "operations.dead_letters.duplicates": "features.streams.admin.duplicates",
    "operations.doctor.tier_findings": "features.tier.admin.findings",
    "operations.giving_up": "admin.giving_up_outcome",
    "operations.mirror": "features.mirror",
    "operations.mirror.copies": "features.mirror.record_copy",
    "operations.port.producer": "admin.remote.producer",
    "operations.port.topics": "admin.remote.topics",
    "operations.reader": "admin.records.reader",
    "operations.records.schema_values": "features.schemas.admin.schema_values",
    "operations.recovery": "features.tier.admin.recovery",
    "operations.skipped": "admin.skipped_events",
    "operations.tiering": "features.tier.admin.rows",
    "operations.trace.copies": "admin.trace.record_kinds",
    "operations.trace.delayed_jobs": "features.jobs.admin.delayed_trace",
    "remote": "client.remote",
    "remote.queues": "features.jobs.remote",
    "schemas": "features.schemas",
    "streams": "features.streams",
    "streams.counts": "features.streams.run.counts",
    "streams.delivery": "features.streams.run.outputs.delivery",
    "streams.description": "features.streams.state.description",
    "streams.flow": "features.streams.declare.flow",
    "streams.functions": "features.streams.run.functions",
    "streams.global_table": "features.streams.declare.global_table",
    "streams.inputs": "features.streams.run.tasks.inputs",
    "streams.operators.process": "features.streams.run.operators.process",
    "streams.operators.window_tombstones": "features.streams.run.operators.window_tombstones",
    "streams.plan.layout": "features.streams.plan",
    "streams.plan.layout.copies": "features.streams.plan.copy_nodes",
    "streams.plan.matching": "features.streams.plan",
    "streams.purge": "features.streams.run.tasks.purge",
    "streams.query": "features.streams.run.query",
    "streams.sizes": "features.streams.run.tasks.sizes",
    "streams.state.marks": "features.streams.state.hidden_headers",
    "streams.state.values.any_value": "client.values.any_value",
    "streams.state.values.copies": "features.streams.state.values.value_copier",
    "streams.state.values.serdes": "client.values.serdes",
    "streams.state.values.windowed_key": "client.values.windowed_key",
    "streams.stream": "features.streams.declare.stream",
    "streams.table": "features.streams.declare.table",
    "streams.tasks.partitioners": "features.streams.advice.partitioners",
    "streams.tombstones": "features.streams.run.tombstones",
    "streams.topology": "features.streams.declare.topology",
    "streams.upstream": "features.streams.run.tasks.upstream",
    "streams.values.first_result": "features.streams.state.values.first_result",
    "streams.windowed": "features.streams.declare.windowed",
    "streams.windowed_key": "client.values.windowed_key",
    "streams.windows": "features.streams.plan.windows",
    "types": "base.types",
    "wire.log_object": "features.tier.log_object",
}
"""The present path of a module, by its earlier one. A package stands for all its modules that have no row."""

GONE = (
    "client.app",
    "client.app.queues",
    "client.consumer_config",
    "client.context",
    "client.delivery",
    "client.retries",
    "streams.operators",
    "streams.tasks",
    "streams.values",
    "streams.values.windowed_key",
)
"""Other modules and packages from which programs could import the public names."""


class EarlierPaths:
    """An import finder and loader for the earlier paths. A package installs it by calling `keep_import_paths`."""

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        """Return a spec that this object loads if `name` is an earlier module path, and else None."""
        from importlib.util import find_spec

        if name.removeprefix("redbroker.") not in GONE:
            present_name = _find_present_name(name)
            if present_name is None or find_spec(present_name) is None:
                return None
        return ModuleSpec(name, cast("Loader", self))

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that Python creates an ordinary empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Fill in the module that a program has imported by an earlier path.

        A module that has moved takes its place in `sys.modules`. A package cannot, because Python would load its
        modules a second time. So it offers the names of its present package, or if it is gone, those of `redbroker`.
        Its `__path__` is this file, which makes Python ask this finder for its modules, too.
        """
        name = module.__name__
        present_name = None if name.removeprefix("redbroker.") in GONE else _find_present_name(name)
        present = import_module(present_name or "redbroker")
        if hasattr(present, "__path__"):
            vars(module).update(__path__=[__file__], __getattr__=partial(_get_name, present))
        else:
            sys.modules[name] = present


def _get_name(package: ModuleType, name: str) -> object:
    """Return an attribute of a package. Its modules are left out, because they may have had other names."""
    value = getattr(package, name)
    if isinstance(value, ModuleType):
        raise AttributeError(name)
    return value


def _find_present_name(name: str) -> str | None:
    """Return the present name of a module by the longest row of `MOVED` that fits, or None."""
    parts = name.split(".")[1:]
    for length in range(len(parts), 0, -1):
        if present := MOVED.get(".".join(parts[:length])):
            return ".".join(["redbroker", present, *parts[length:]])
    return None


def keep_import_paths(path: MutableSequence[str]) -> None:
    """Keep the earlier import paths of modules that have moved out of a package. Pass the package's `__path__`.

    This appends the name of this file to `path` as a dummy entry, and registers `EarlierPaths` as the finder for that
    entry. So Python asks `EarlierPaths` only for modules that it does not find in the package's folder.
    """
    sys.path_importer_cache[__file__] = cast("PathEntryFinder", EarlierPaths())
    path.append(__file__)
