"""Loads which events a group has skipped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster


async def load_skipped_metadata(cluster: Cluster, group: str) -> dict[TopicPartition, str]:
    """Return the metadata that lets what a group has skipped go along with its offsets, in a seek or a rename.

    It is empty if the workers are too old to report it.
    """
    try:
        rows = await cluster.load_report(catalog.GROUP_SKIPPED, group)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:
            raise
        return {}
    return {TopicPartition(row["topic"], row["partition"]): row["ledger"] for row in rows}
