"""The rules for the configs of tiered topics. They are those of Kafka's LogConfig and DynamicLogConfig.

`values` are the values in effect of all topic configs: a topic's own ones, or the defaults for topics that set none.
"""

from collections.abc import Mapping

from redbroker.base.errors import ErrorCode, KafkaError

UNLIMITED = -1
SAME_AS_TOTAL = -2
"""Kafka's value for a `local.retention.*` that equals `retention.*`."""


def is_tiered(values: Mapping[str, str]) -> bool:
    """Return whether the bucket holds the older records of a topic."""
    return values["remote.storage.enable"] == "true"


def check_tiering(values: Mapping[str, str], tiered_before: bool) -> None:
    """Raise INVALID_CONFIG if a topic's configs break a rule of tiered storage.

    `values` are all configs in effect after a change. `tiered_before` says whether the topic was tiered before it.
    """
    problem = _find_tiered_problem(values) if is_tiered(values) else _find_untiered_problem(values, tiered_before)
    if problem:
        raise KafkaError(ErrorCode.INVALID_CONFIG, problem)


def check_tiering_defaults(values: Mapping[str, str]) -> None:
    """Raise INVALID_REQUEST if broker configs such as log.local.retention.ms do not fit together."""
    if problem := _find_retention_problem(values, prefix="log."):
        raise KafkaError(ErrorCode.INVALID_REQUEST, problem)


def _find_tiered_problem(values: Mapping[str, str]) -> str | None:
    """Return why a tiered topic cannot have these configs, or None if it can."""
    if "compact" in values["cleanup.policy"]:
        return "A tiered topic cannot be compacted. Set cleanup.policy=delete, or remote.storage.enable=false."
    if problem := _find_retention_problem(values):
        return problem
    if values["remote.log.copy.disable"] == "true":
        for limit in ("retention.ms", "retention.bytes"):
            local_value = values[f"local.{limit}"]
            if local_value not in (str(SAME_AS_TOTAL), values[limit]):
                return (
                    f"With remote.log.copy.disable=true, new records are only in Redis. Therefore local.{limit}"
                    f" ({local_value}) must equal {limit} ({values[limit]}). Set it to -2."
                )
    return None


def _find_untiered_problem(values: Mapping[str, str], tiered_before: bool) -> str | None:
    """Return an error message if tiering is being turned off without the config that confirms it, or else None."""
    if tiered_before and values["remote.log.delete.on.disable"] == "false":
        return (
            "remote.storage.enable=false deletes the topic's records in the bucket. To confirm this, also set"
            " remote.log.delete.on.disable=true. To keep them and only stop copying, set remote.log.copy.disable=true"
            " instead."
        )
    return None


def _find_retention_problem(values: Mapping[str, str], prefix: str = "") -> str | None:
    """Return an error message unless copy lag <= retention in Redis <= total retention, in time and in size.

    `prefix` is put before the names of configs in the message.
    """
    for unit in ("ms", "bytes"):
        total = int(values[f"retention.{unit}"])
        local = int(values[f"local.retention.{unit}"])
        lag = int(values[f"remote.copy.lag.{unit}"])
        local_name = f"{prefix}local.retention.{unit}"
        # A negative total retention means no limit.
        if total >= 0 and (local == UNLIMITED or local > total):
            note = ", no limit" if local == UNLIMITED else ""
            return f"{local_name} ({local}{note}) must not exceed {prefix}retention.{unit} ({total})."
        effective_local = total if local == SAME_AS_TOTAL else local
        if 0 <= effective_local < lag:
            return f"{prefix}remote.copy.lag.{unit} ({lag}) must not exceed {local_name} ({effective_local})."
    return None
