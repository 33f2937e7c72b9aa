"""The cluster for pages that find out what they can offer to a user."""

from typing import TYPE_CHECKING

from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.console.context import get_console, get_user
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from starlette.requests import Request


class PreviewCluster(OverRedis):
    """Checks the permissions of a request's user, but audits no denial: the user has not tried anything yet."""

    def __init__(self, request: Request) -> None:
        self._user = get_user(request)
        super().__init__(get_console(request).engine, ADMIN_EXTENSIONS, self._user)

    def may_read(self, topic_name: str) -> bool:
        """Return whether the user may read a topic."""
        return self._user.allows(Permission.READ_TOPIC, topic_name)

    async def require_permission(
        self, permission: Permission, name: str, *, or_on_cluster: Permission | None = None
    ) -> None:
        if not self._user.allows(permission, name):
            raise KafkaError(permission.error_code, permission.format_missing(self._user.session.principal, name))
