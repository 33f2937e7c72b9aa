"""Generate the page of the SDK's settings, and their types for editors and type checkers."""

import re
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator
from typing import Any

from docs import docstrings
from redbroker.app.config import AppConfig, ServiceConfig, StreamsConfig
from redbroker.client.config import STORAGE_SETTINGS, ClientConfig
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig
from redbroker.settings.cluster_rules import ClusterRules
from redbroker.settings.config import Settings
from redbroker.settings.fields import find_time_unit
from redbroker.settings.inner_limits import InnerLimits

STORAGE = [name for name in Settings.model_fields if name in STORAGE_SETTINGS]
PRODUCER, CONSUMER, STREAMS, SERVICE = (
    [name for name in model.model_fields if name not in ClientConfig.model_fields]
    for model in (ProducerConfig, ConsumerConfig, StreamsConfig, ServiceConfig)
)
TAKEN_TOO = {"acks": "Literal['all'] | int"}
"""Types of the values that a setting accepts, if its field has another type."""

MAIN = (
    "service_name",
    "application_id",
    "auto_offset_reset",
    "session_timeout_ms",
    "delivery_timeout_ms",
    "max_block_ms",
    "app_http",
    "key_prefix",
    "storage_password_file",
    "storage_tls_ca_file",
    "storage_start_ms",
    "schema_registry_url",
)
"""The keywords of `RedBroker` that the reference and editors show first. Its docstring explains the same ones."""
SUBJECTS = {
    "Connection to Redis": "storage_|credential_|key_prefix",
    "Login with `kafka://`": "kafka_",
    "Durability": "replicas|storage_disposable|min_insync",
    "Topics": "auto_create|num_partitions|message_|partitions_|topics_|metadata_",
    "Producers and transactions": "producer|transaction",
    "Reading": "read_|wait_",
    "Share groups": "group_share_",
    "Streams groups": "group_streams_",
    "Consumer groups": "group|offset",
    "Retention and compaction": "retention_|trim_|compaction_|janitor_",
    "Memory": "memory_|throttle_",
    "Schemas": "schema_",
    "Workers": "worker_|cluster_id",
    "Probes and metrics": "app_http",
}
"""A setting of the storage belongs to the first subject whose pattern it begins with."""


def page() -> str:
    """docs/reference/sdk-settings.md."""
    return docstrings.page(
        "Settings of the SDK",
        "the settings in redbroker/app, redbroker/client and redbroker/settings",
        'Pass a setting as a keyword: `RedBroker(service_name="billing", delivery_timeout_ms="5s")`. A duration is a\n'
        "number in the unit of its name, a string with a unit, or a `timedelta`. The other names of a setting are\n"
        "those of Kafka's clients, and work, too.",
        "## Most apps need only these",
        table(MAIN),
        "## Producers",
        "`RedBroker` and `Producer` accept these settings.",
        *describe_others(PRODUCER),
        "## Consumers",
        "`RedBroker` and `Consumer` accept these settings. `topic.subscribe` accepts them for one subscription.",
        *describe_others(CONSUMER),
        "## Streams",
        "`RedBroker` accepts these settings for its [streams](../guides/streams.md).",
        *describe_others(STREAMS),
        "## All clients",
        table(ClientConfig.model_fields),
        "`Producer`, `Consumer` and `Admin` also accept a mapping with Kafka's spelling:\n"
        '`config={"linger.ms": 5}` is the same as `linger_ms=5`.',
        "## Storage",
        "All clients accept these [settings of workers and commands](settings.md), too. You can also set them in a\n"
        "file, or as environment variables such as `REDBROKER_KEY_PREFIX`. A keyword overrides both. If clients share\n"
        "a `Connection`, pass these settings to the `Connection`.",
        list_by_subject(Settings),
        "## Rules of the cluster",
        "Set these [rules](settings.md#rules-of-the-cluster) for "
        "[the whole cluster](../guides/workers.md#rules-of-the-cluster). A keyword\n"
        "applies only while the cluster has no value. But with `auto_create_topics=False`, a client creates no topic\n"
        "when it first uses one, even if the cluster allows it.",
        list_by_subject(ClusterRules),
        "## Internal limits",
        "The defaults of these limits and intervals suit all installations. Set one only if an error names it.",
        list_by_subject(InnerLimits),
        "## Settings of workers",
        "A client also accepts the settings that only workers use, such as `port`. They have no effect, and the\n"
        "client logs a warning, so remove them.",
    )


def describe_others(names: list[str]) -> Iterator[str]:
    """Yield the blocks for the settings of one subject. Those in `MAIN` already have a row, and are only named."""
    yield table(name for name in names if name not in MAIN)
    yield f"[See above](#most-apps-need-only-these) for {join_names(name for name in MAIN if name in names)}."
    if unavailable := [name for name in names if name in AppConfig.unavailable]:
        yield textwrap.fill(f"An app sets these itself, so `RedBroker` rejects them: {join_names(unavailable)}.", 120)


def table(names: Iterable[str]) -> str:
    """Return a Markdown table with one row per setting."""
    rows = []
    for name in names:
        field = find_model(name).model_fields[name]
        if field.default is None:
            default = "unset"
        elif name == "acks":
            default = "`all`"
        elif name == "auto_offset_reset":
            default = "`earliest`"
        else:
            default = f"`{field.default}`"
        rows.append([f"`{name}`", join_names(other_names(name)), default, field.description])
    return docstrings.table(["setting", "other names", "default", "description"], rows)


def list_by_subject(model: type) -> str:
    """Return a table with the names of the storage settings that this class defines, one row per subject."""
    names_by_subject: dict[str, list[str]] = {subject: [] for subject in SUBJECTS}
    for name in STORAGE:
        if name in vars(model):
            spellings = " or ".join(f"`{spelling}`" for spelling in [name, *other_names(name)])
            names_by_subject[find_subject(name)].append(spellings)
    rows = [[subject, ", ".join(names)] for subject, names in names_by_subject.items() if names]
    return docstrings.table(["subject", "settings"], rows)


def find_subject(name: str) -> str:
    """Return the subject of a storage setting. Raises LookupError if it has none."""
    for subject, pattern in SUBJECTS.items():
        if re.match(pattern, name):
            return subject
    raise LookupError(f"{name} has no subject; fix: add it to SUBJECTS in {__file__}")


def find_model(name: str) -> Any:
    """Return the class that defines a setting."""
    models = (ClientConfig, ProducerConfig, ConsumerConfig, StreamsConfig, ServiceConfig, Settings)
    return next(model for model in models if name in model.model_fields)


def join_names(names: Iterable[str]) -> str:
    """Format names as code, with commas between them."""
    return ", ".join(f"`{name}`" for name in names)


def other_names(name: str) -> list[str]:
    """Kafka's names for a setting."""
    return sorted(foreign for foreign, ours in AppConfig.kafka_names.items() if ours == name)


def module() -> str:
    """redbroker/client/keywords.py."""
    free = [[name for name in names if name not in AppConfig.unavailable] for names in (PRODUCER, CONSUMER)]
    own = [[name for name in names if name in AppConfig.unavailable] for names in (PRODUCER, CONSUMER)]
    storage = [name for name in STORAGE if name != "storage_url"]
    return "\n".join(
        [
            '"""The SDK\'s settings as types, for editors and type checkers. Generated by `make docs`."""',
            "",
            "from collections.abc import Callable",
            "from pathlib import Path",
            "from typing import Any, Literal, TypedDict",
            "",
            "from redbroker.base.durations import Span",
            "from redbroker.client.types import Partitioner",
            "",
            *typed("ClientSettings", "TypedDict", "Settings of every client.", ClientConfig.model_fields),
            *typed("ConnectionSettings", "ClientSettings", "Settings of `Connection` and `Admin`.", storage),
            *typed("Sending", "TypedDict", "Settings for sending.", free[0]),
            *typed("Reading", "TypedDict", "Settings for reading.", free[1]),
            *typed("ProducerSettings", "ConnectionSettings, Sending", "Settings of `Producer`.", own[0]),
            *typed("ConsumerSettings", "ConnectionSettings, Reading", "Settings of `Consumer`.", own[1]),
            *typed("SubscriptionSettings", "ClientSettings, Reading", "Settings of `topic.subscribe`.", ()),
            *typed("Naming", "TypedDict", "Settings of an app as a whole.", SERVICE),
            *typed("MainSettings", "TypedDict", "Settings that most apps need.", MAIN, with_other_names=False),
            *typed(
                "AppSettings",
                "MainSettings, Naming, Sending, Reading, ConnectionSettings",
                "Settings of `RedBroker`. Editors show them in the order of the base classes.",
                [name for name in STREAMS if name not in MAIN],
            ),
        ]
    )


def format_type(name: str) -> str:
    """Return the annotation for the values that a setting accepts."""
    model = find_model(name)
    kind = Settings.model_fields[name].type if model is Settings else get_annotations(model, format=Format.STRING)[name]
    kind = TAKEN_TOO.get(name, kind).replace("'", '"').replace("Path", "Path | str")
    return re.sub(r"^\w+", r"\g<0> | Span", kind) if find_time_unit(name) else kind


def typed(name: str, bases: str, sentence: str, names: Iterable[str], *, with_other_names: bool = True) -> list[str]:
    """A `TypedDict` class with the type and description of each setting."""
    lines = ["", f"class {name}({bases}, total=False):", f'    """{sentence}"""', ""]
    for ours in names:
        model = find_model(ours)
        described = {ours: model.model_fields[ours].description}
        if with_other_names:
            described |= dict.fromkeys(other_names(ours), f"The same as `{ours}`.")
        for keyword, words in described.items():
            lines.append(f"    {keyword}: {format_type(ours)}")
            if model is not Settings or ours in vars(Settings):  # the others are accepted, but not recommended
                lines += textwrap.indent(textwrap.fill(f'"""{words}"""', 116), "    ").split("\n")
    return [*lines, ""] if names else lines
