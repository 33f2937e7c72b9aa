"""RedBroker: Kafka's model and wire protocol on the Redis you already run.

These names are the SDK. Each one is imported when it is first used, so `import redbroker` is fast.
"""

import importlib
from typing import TYPE_CHECKING, Any

from redbroker.base.version import VERSION

if TYPE_CHECKING:
    from redbroker.app.app import RedBroker as RedBroker
    from redbroker.app.calls.context import Context as Context
    from redbroker.app.calls.log_fields import add_log_fields as add_log_fields
    from redbroker.app.declarations.typed_topic import TypedTopic as TypedTopic
    from redbroker.app.handlers.batch_context import BatchContext as BatchContext
    from redbroker.app.handlers.batch_context import BatchRecord as BatchRecord
    from redbroker.app.retries import Retry as Retry
    from redbroker.app.wiring.admin import Admin as Admin
    from redbroker.app.wiring.connection import Connection as Connection
    from redbroker.app.wiring.consumer import Consumer as Consumer
    from redbroker.app.wiring.producer import Producer as Producer
    from redbroker.base.errors import ErrorCode as ErrorCode
    from redbroker.base.errors import KafkaError as KafkaError
    from redbroker.base.types import TopicPartition as TopicPartition
    from redbroker.client.consumer.config import RebalanceListener as RebalanceListener
    from redbroker.client.errors import Aborted as Aborted
    from redbroker.client.errors import BufferFullError as BufferFullError
    from redbroker.client.errors import DeliveryError as DeliveryError
    from redbroker.client.errors import DeserializationError as DeserializationError
    from redbroker.client.errors import Fenced as Fenced
    from redbroker.client.errors import SerializationError as SerializationError
    from redbroker.client.producer.delivery import Delivery as Delivery
    from redbroker.client.types import ConsumerRecord as ConsumerRecord
    from redbroker.client.types import OffsetAndMetadata as OffsetAndMetadata
    from redbroker.client.types import Sent as Sent
    from redbroker.client.values.windowed_key import WindowedKey as WindowedKey
    from redbroker.features.jobs.app.function import JobFunction as JobFunction
    from redbroker.features.jobs.app.job import Job as Job
    from redbroker.features.jobs.app.job import TryAgain as TryAgain
    from redbroker.features.jobs.app.job_results import JobError as JobError
    from redbroker.features.jobs.app.request_errors import RequestFailed as RequestFailed
    from redbroker.features.jobs.app.request_errors import RequestTimeout as RequestTimeout
    from redbroker.features.jobs.app.sent_job import JobStatus as JobStatus
    from redbroker.features.jobs.app.sent_job import SentJob as SentJob
    from redbroker.features.jobs.app.sets.job_set import JobSet as JobSet
    from redbroker.features.jobs.app.sets.status import JobSetMember as JobSetMember
    from redbroker.features.jobs.app.sets.status import JobSetStatus as JobSetStatus
    from redbroker.features.jobs.app.soft_timeout import SoftTimeout as SoftTimeout
    from redbroker.features.outbox.tables import outbox_tables as outbox_tables
    from redbroker.features.schemas.avro import Avro as Avro
    from redbroker.features.schemas.json_schema import JsonSchema as JsonSchema
    from redbroker.features.schemas.protobuf import Protobuf as Protobuf
    from redbroker.features.streams.declare.stream import Stream as Stream
    from redbroker.features.streams.declare.table import Table as Table
    from redbroker.features.streams.plan.windows import hopping as hopping
    from redbroker.features.streams.plan.windows import session as session
    from redbroker.features.streams.plan.windows import sliding as sliding
    from redbroker.features.streams.plan.windows import tumbling as tumbling
    from redbroker.features.streams.run.operators.process import KeyContext as KeyContext
    from redbroker.settings.config import SettingsError as SettingsError

__version__ = VERSION

MODULE_BY_NAME = {
    "Aborted": "redbroker.client.errors",
    "Admin": "redbroker.app.wiring.admin",
    "Avro": "redbroker.features.schemas.avro",
    "BatchContext": "redbroker.app.handlers.batch_context",
    "BatchRecord": "redbroker.app.handlers.batch_context",
    "BufferFullError": "redbroker.client.errors",
    "Connection": "redbroker.app.wiring.connection",
    "Consumer": "redbroker.app.wiring.consumer",
    "ConsumerRecord": "redbroker.client.types",
    "Context": "redbroker.app.calls.context",
    "Delivery": "redbroker.client.producer.delivery",
    "DeliveryError": "redbroker.client.errors",
    "DeserializationError": "redbroker.client.errors",
    "Fenced": "redbroker.client.errors",
    "ErrorCode": "redbroker.base.errors",
    "Job": "redbroker.features.jobs.app.job",
    "JobError": "redbroker.features.jobs.app.job_results",
    "JobFunction": "redbroker.features.jobs.app.function",
    "JobSet": "redbroker.features.jobs.app.sets.job_set",
    "JobSetMember": "redbroker.features.jobs.app.sets.status",
    "JobSetStatus": "redbroker.features.jobs.app.sets.status",
    "JobStatus": "redbroker.features.jobs.app.sent_job",
    "JsonSchema": "redbroker.features.schemas.json_schema",
    "KafkaError": "redbroker.base.errors",
    "KeyContext": "redbroker.features.streams.run.operators.process",
    "OffsetAndMetadata": "redbroker.client.types",
    "Producer": "redbroker.app.wiring.producer",
    "Protobuf": "redbroker.features.schemas.protobuf",
    "RebalanceListener": "redbroker.client.consumer.config",
    "RedBroker": "redbroker.app.app",
    "RequestFailed": "redbroker.features.jobs.app.request_errors",
    "RequestTimeout": "redbroker.features.jobs.app.request_errors",
    "Retry": "redbroker.app.retries",
    "Sent": "redbroker.client.types",
    "SentJob": "redbroker.features.jobs.app.sent_job",
    "SerializationError": "redbroker.client.errors",
    "SettingsError": "redbroker.settings.config",
    "Stream": "redbroker.features.streams.declare.stream",
    "Table": "redbroker.features.streams.declare.table",
    "TopicPartition": "redbroker.base.types",
    "SoftTimeout": "redbroker.features.jobs.app.soft_timeout",
    "TryAgain": "redbroker.features.jobs.app.job",
    "TypedTopic": "redbroker.app.declarations.typed_topic",
    "WindowedKey": "redbroker.client.values.windowed_key",
    "add_log_fields": "redbroker.app.calls.log_fields",
    "hopping": "redbroker.features.streams.plan.windows",
    "outbox_tables": "redbroker.features.outbox.tables",
    "session": "redbroker.features.streams.plan.windows",
    "sliding": "redbroker.features.streams.plan.windows",
    "tumbling": "redbroker.features.streams.plan.windows",
}
"""The module of each public name."""


def __getattr__(name: str) -> Any:
    """Import a public name at its first use, and keep it in this module."""
    if name == "__all__":  # for `from redbroker import *`
        return sorted(MODULE_BY_NAME)
    module_name = MODULE_BY_NAME.get(name)
    if module_name is None:
        raise AttributeError(f"module 'redbroker' has no attribute {name!r}")
    value = getattr(importlib.import_module(module_name), name)
    if name in ("RedBroker", "BatchContext", "BatchRecord", "add_log_fields"):
        # A program can log with a format such as `%(topic)s` before it creates its app, or without one.
        from redbroker.app.calls.log_fields import wrap_formats

        wrap_formats()
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *MODULE_BY_NAME})
