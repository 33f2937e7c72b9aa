"""All that the storage calls if voters select its masters."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.engine.redis.inspection import REPLICA_TIMEOUT_S
from redbroker.features.quorum.redis.checks import QUORUM_CONFIGS, check_copy
from redbroker.features.quorum.redis.discovery import as_full_state, discover_by_voters, read_report
from redbroker.features.quorum.redis.in_sync_pipeline import InSyncPipeline
from redbroker.features.quorum.redis.inspection import inspect_voters

if TYPE_CHECKING:
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.redis.pipeline import Router
    from redbroker.engine.redis.target import Target
    from redbroker.engine.storage import Address, VotedState


class QuorumVoters:
    """Implements the engine's `Voters`, which describes each method."""

    config_names = QUORUM_CONFIGS
    discover = staticmethod(discover_by_voters)

    def create_pipeline(self, router: Router, address: Address, copies_key: bytes) -> InSyncPipeline:
        return InSyncPipeline(router, address, copies_key)

    def check_copy(
        self, server: str, info: Mapping[str, str], config: Mapping[str, str] | None, state: VotedState
    ) -> list[Finding]:
        return check_copy(server, info, config, as_full_state(state))

    async def inspect(self, state: VotedState, target: Target) -> list[Finding]:
        report = await read_report(as_full_state(state), target.seed_access, REPLICA_TIMEOUT_S)
        return await inspect_voters(report, target)
