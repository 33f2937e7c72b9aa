"""Names of earlier versions. They work for ever; help and documentation show only the present ones."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from types import ModuleType
from typing import Any

__all__ = ["FINDINGS", "MOVED", "SETTINGS", "keep_import_paths", "logger_name"]

SETTINGS: Mapping[str, str] = {"offset_metadata_bytes_max": "offset_metadata_characters_max"}

FINDINGS: Mapping[str, str] = {"mend": "fix"}
"""Fields in the JSON of `redbroker doctor`."""

MOVED: Mapping[str, str] = {
    "admin.remote.producer": "operations.port.producer",
    "admin.remote.topics": "operations.port.topics",
    "app.app": "client.app.app",
    "app.calls.context": "client.app.context",
    "app.calls.log_fields": "client.app.log_fields",
    "app.calls.processes.child": "client.app.processes.child",
    "app.calls.processes.child_loop": "client.app.processes.child_loop",
    "app.declarations.typed_topic": "client.app.typed_topic",
    "app.handlers.batch_context": "client.app.batch_context",
    "app.handlers.commits": "client.app.commits",
    "app.handlers.finished_retries": "client.app.finished_retries",
    "app.handlers.orphaned_retries": "client.app.orphaned_retries",
    "app.handlers.processor": "client.app.processor",
    "app.handlers.runner": "client.app.runner",
    "app.hosting.probes.server": "client.app.probes.server",
    "app.jobs.dead_jobs": "client.app.queues.dead_jobs",
    "app.jobs.finished_jobs": "client.app.queues.finished_jobs",
    "app.jobs.function": "client.app.queues.function",
    "app.jobs.job": "client.app.queues.job",
    "app.jobs.job_processor": "client.app.queues.job_processor",
    "app.jobs.job_results": "client.app.queues.job_results",
    "app.jobs.locked_partition": "client.app.queues.locked_partition",
    "app.jobs.membership": "client.app.queues.membership",
    "app.jobs.queue": "client.app.queues.queue",
    "app.jobs.runner": "client.app.queues.runner",
    "app.jobs.scheduler": "client.app.queues.scheduler",
    "app.jobs.sent_job": "client.app.queues.sent_job",
    "app.jobs.waiting_jobs": "client.app.queues.waiting_jobs",
    "app.retries": "client.app.retries",
    "app.sending.copies": "client.app.copies",
    "app.streams.failures": "client.app.stream_failures",
    "app.streams.runner": "client.app.streams",
    "app.testing.app_test": "client.app.testing",
    "app.topics.creation": "client.app.topics",
    "app.topics.own_topics": "client.app.own_topics",
    "app.values.topic_schema": "client.app.topic_schema",
    "base.errors": "errors",
    "base.types": "types",
    "console.hosting.process": "console.process",
    "console.hosting.serving": "console.serving",
    "engine.audit.changes": "engine.cluster.changes",
    "engine.audit.stored_audit": "engine.cluster.stored_audit",
    "engine.health.pressure": "engine.cluster.pressure",
    "engine.metadata.creators": "engine.cluster.creators",
    "engine.metadata.durability": "engine.cluster.durability",
    "engine.metadata.own_rules": "engine.cluster.own_rules",
    "engine.metadata.security": "engine.cluster.security",
    "engine.metadata.topics": "engine.cluster.topics",
    "engine.metadata.workers": "engine.cluster.workers",
    "operations.records.reader": "operations.reader",
    "settings.config": "config",
    "streams.outputs.delivery": "streams.delivery",
    "streams.tasks.inputs": "streams.inputs",
    "streams.tasks.purge": "streams.purge",
    "streams.tasks.sizes": "streams.sizes",
    "streams.tasks.upstream": "streams.upstream",
    "streams.values.windowed_key": "streams.windowed_key",
}
"""Where modules with public names or a logger were in 0.7.0. Programs import from there, and filter logs by it."""

GONE = (
    "client.app", "client.app.queues", "client.consumer_config", "client.context", "client.delivery", "client.retries",
)  # fmt: skip
"""Other modules and packages from which programs could import the public names."""


class EarlierModule(ModuleType):
    """Has the names of the module `present`, which is imported when one of them is first used."""

    def __init__(self, name: str, present: str) -> None:
        super().__init__(name)
        self.__present = present

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__all__":  # tools ask all modules for these
            raise AttributeError(name)
        present = import_module(self.__present)
        if name == "__all__" and not hasattr(present, name):
            return [each for each in vars(present) if not each.startswith("_")]
        return getattr(present, name)


def logger_name(module: str) -> str:
    """The name of the logger of a module that has moved."""
    return f"redbroker.{MOVED[module.removeprefix('redbroker.')]}"


def keep_import_paths(package: str) -> None:
    """Let programs import the modules that have left `redbroker`, or one of the packages directly in it."""
    present = dict.fromkeys(GONE, "redbroker") | {earlier: f"redbroker.{now}" for now, earlier in MOVED.items()}
    for earlier in sorted(present):
        name, (first, inside, _) = f"redbroker.{earlier}", earlier.partition(".")
        if package == (f"redbroker.{first}" if inside else "redbroker"):
            parent, _, last = name.rpartition(".")
            sys.modules[name] = EarlierModule(name, present[earlier])
            if parent in sys.modules:
                setattr(sys.modules[parent], last, sys.modules[name])
