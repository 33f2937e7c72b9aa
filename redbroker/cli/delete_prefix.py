"""`redbroker cluster delete-prefix`: removes a preview or another environment from a shared Redis."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.wording import join_names
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import DryRunOption, StorageOption, YesOption, confirm, print_note

if TYPE_CHECKING:
    from redbroker.admin.prefixes import Contents, Prefix
    from redbroker.settings.config import Settings


def command(
    name: Annotated[str, typer.Argument(metavar="PREFIX", help="The key_prefix of the environment.")],
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    storage: StorageOption = None,
) -> None:
    """Delete all topics, groups, jobs and users of one key_prefix, such as that of a preview.

    It refuses while a process uses the prefix. The keys of other programs stay, and so do the objects in the bucket of
    tiered topics, which it names. If it is interrupted, run it again.
    """
    from redbroker.engine.storage_url import format_storage_name

    settings = load_redis_settings(storage, key_prefix=name)
    place = f"the prefix {name} in {format_storage_name(settings.storage_url)}"
    contents = _run_with_prefix(settings, _describe_unused)
    _print_what_stays(name, contents)
    if not contents.key_count:
        print(f"nothing to delete: RedBroker has no keys with {place}")
        return
    if not confirm(f"delete {place}, also its unhandled records: {_summarize(contents)}", yes=yes, dry_run=dry_run):
        return
    _run_with_prefix(settings, _delete)
    print(escape_controls(f"deleted {place}: {_summarize(contents)}"))


def _run_with_prefix[T](settings: Settings, work: Callable[[Prefix], Awaitable[T]]) -> T:
    """Connect to Redis, run `work` with the prefix of the settings, disconnect, and return its result."""
    from redbroker.admin.prefixes import Prefix
    from redbroker.app.wiring.engine import open_storage

    async def connect_and_work() -> T:
        async with open_storage(settings) as storage:
            return await work(Prefix(storage, settings.key_prefix))

    return run(connect_and_work())


async def _describe_unused(prefix: Prefix) -> Contents:
    await prefix.check_unused()
    return await prefix.describe()


async def _delete(prefix: Prefix) -> None:
    """Delete the keys, and raise KafkaError if some are left."""
    await prefix.delete()
    if key_count := (await prefix.describe()).key_count:
        message = f"Redis still has {format_count(key_count, 'key')} of this prefix; fix: run this command again"
        raise KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, message)


def _summarize(contents: Contents) -> str:
    """Return `12 keys; topics a and b; group c`."""
    parts = [format_count(contents.key_count, "key")]
    if contents.topics:
        parts.append(join_names("topic", contents.topics))
    if contents.groups:
        parts.append(join_names("group", contents.groups))
    return "; ".join(parts)


def _print_what_stays(name: str, contents: Contents) -> None:
    if contents.other_key_count:
        print_note(f"not RedBroker's, and so not deleted: {format_count(contents.other_key_count, 'key')} in {name}:*")
    if contents.bucket_url:
        bucket = contents.bucket_url.rstrip("/")
        cluster_id = contents.cluster_id or "CLUSTER_ID"  # the setting `cluster_id` is not stored
        print_note(
            f"the records of tiered topics stay in the bucket. Unless another cluster has the id {cluster_id}, as a"
            f" restored copy does, delete {bucket}/{cluster_id}/ and {bucket}/owners/{cluster_id} yourself"
        )
