"""Logs the records that a group skips because `auto_offset_reset` begins a partition after them."""

import logging

from redbroker.base.command_lines import format_command
from redbroker.base.units import AtMost, format_count
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.consumer.partition_state import PartitionState

log = logging.getLogger(__name__)


def log_skipped_records(config: ConsumerConfig, state: PartitionState, *, is_group_new: bool) -> None:
    """Log the records before the first position of a partition, if it has any.

    A new group is meant to skip them. For any other group it is a warning: they may have arrived while it was stopped.
    """
    assert config.group_id is not None
    skipped_count = AtMost(state.position - state.log_start_offset)
    if skipped_count <= 0:
        return
    offsets = f"offsets {state.log_start_offset} to {state.position - 1}"
    records = f"{format_count(skipped_count, 'record')} of {state.partition} ({offsets})"
    if is_group_new:
        log.info(
            "Group %r is new, and skips %s: auto_offset_reset is %s.",
            config.group_id,
            records,
            config.auto_offset_reset,
        )
        return
    log.warning(
        "Group %r skips %s: it has no committed offset there, and auto_offset_reset is %s. The group is not new, so"
        " they may have arrived while it was stopped. Fix: to read them, stop its members and run `%s`.",
        config.group_id,
        records,
        config.auto_offset_reset,
        format_command(
            "group seek",
            config.group_id,
            options=["--topic", str(state.partition), "--to", str(state.log_start_offset)],
        ),
    )
