"""The rules for the configs of tiered topics. They are those of Kafka's LogConfig and DynamicLogConfig.

`values` are the values in effect of all topic configs: a topic's own ones, or the defaults for topics that set none.
"""

from __future__ import annotations

from collections.abc import Mapping

from redbroker.base.errors import ErrorCode, KafkaError


def is_tiered(values: Mapping[str, str]) -> bool:
    """Whether the bucket holds the older records of a topic."""
    return values["remote.storage.enable"] == "true"


def check_tiering(values: Mapping[str, str], tiered_before: bool) -> None:
    """Check the configs of a topic, which was tiered before or not. Raises INVALID_CONFIG."""
    reason = _tiered_problem(values) if is_tiered(values) else _untiered_problem(values, tiered_before)
    if reason:
        raise KafkaError(ErrorCode.INVALID_CONFIG, reason)


def check_tiering_defaults(values: Mapping[str, str]) -> None:
    """Check broker configs such as log.local.retention.ms. Raises INVALID_REQUEST."""
    if reason := _retention_problem(values, "log."):
        raise KafkaError(ErrorCode.INVALID_REQUEST, reason)


def _tiered_problem(values: Mapping[str, str]) -> str | None:
    if "compact" in values["cleanup.policy"]:
        return "A tiered topic cannot be compacted. Set cleanup.policy=delete, or remote.storage.enable=false."
    if reason := _retention_problem(values):
        return reason
    if values["remote.log.copy.disable"] == "true":
        for limit in ("retention.ms", "retention.bytes"):
            if values[f"local.{limit}"] not in ("-2", values[limit]):
                return (
                    f"With remote.log.copy.disable=true, new records are only in Redis. Therefore local.{limit}"
                    f" ({values[f'local.{limit}']}) must equal {limit} ({values[limit]}). Set it to -2."
                )
    return None


def _untiered_problem(values: Mapping[str, str], tiered_before: bool) -> str | None:
    if tiered_before and values["remote.log.delete.on.disable"] == "false":
        return (
            "remote.storage.enable=false deletes the topic's records in the bucket. To confirm this, also set"
            " remote.log.delete.on.disable=true. To keep them and only stop copying, set remote.log.copy.disable=true"
            " instead."
        )
    return None


def _retention_problem(values: Mapping[str, str], prefix: str = "") -> str | None:
    """Why the limits for Redis do not fit to those of the whole log. `prefix` is that of the configs' names."""
    for unit in ("ms", "bytes"):
        whole, local, lag = (
            int(values[f"{name}.{unit}"]) for name in ("retention", "local.retention", "remote.copy.lag")
        )
        if whole >= 0 and (local == -1 or local > whole):
            unlimited = ", no limit" if local == -1 else ""
            return (
                f"{prefix}local.retention.{unit} ({local}{unlimited}) must not exceed {prefix}retention.{unit}"
                f" ({whole})."
            )
        kept = whole if local == -2 else local
        if 0 <= kept < lag:
            return f"{prefix}remote.copy.lag.{unit} ({lag}) must not exceed {prefix}local.retention.{unit} ({kept})."
    return None
