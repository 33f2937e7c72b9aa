"""The report about which groups were renamed."""

from typing import TYPE_CHECKING

from redbroker.engine.groups.renames import Rename
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine


async def load_all_renames(engine: Engine, request: ReportRequest) -> list[Rename]:
    """Return the renames of the groups that the reader may see. `new` is empty if that group is hidden.

    A reader who may join a group also gets its earlier names, because its inbox needs them.
    """
    rows: list[Rename] = []
    for rename in await engine.renames.load():
        is_visible = request.sees_group(rename["old"]) or request.allows(Permission.READ_GROUP, rename["new"])
        if is_visible and request.sees_topic(rename["topic"]):
            rows.append({**rename, "new": rename["new"] if request.sees_group(rename["new"]) else ""})
    return rows
