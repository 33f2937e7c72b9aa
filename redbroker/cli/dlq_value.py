"""The options `--value` and `--unchecked`, with which a dead letter is sent with a corrected value."""

import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.lookups import find_topic
from redbroker.base.errors import UsageError
from redbroker.cli.shared import print_note, run_with_cluster

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.settings.config import Settings

VALUE_BYTES_MAX = 32 << 20
"""The size of a producer's buffer."""

UncheckedOption = Annotated[
    bool,
    typer.Option(
        "--unchecked", help="Send --value even if a group cannot decode it, and do not encode it by a schema."
    ),
]


def load_correction(
    settings: Settings,
    topic_name: str,
    position: tuple[int, int],
    file: Path,
    *,
    is_checked: bool,
    only_failed_group: bool,
) -> bytes:
    """Return the value in a file, encoded for the dead letter at `position`. `UsageError` if it would be unreadable."""
    from redbroker.admin.dead_letters.letters import read_dead_letters, resolve_span
    from redbroker.app.checking.known_readers import load_receivers
    from redbroker.features.schemas.admin.corrections import UnreadableValueError, encode_correction, require_decodable
    from redbroker.features.schemas.admin.schema_values import SchemaValues
    from redbroker.features.schemas.admin.value_formats import find_value_format, is_text

    content = _read_file(file)
    schemas = SchemaValues(settings)
    schemas.import_formats()

    async def encode(cluster: Cluster) -> bytes:
        topic = await find_topic(cluster, topic_name)
        await cluster.require_readable(topic_name)
        span = await resolve_span(cluster, topic, [position])
        dead_letters = [dead_letter async for dead_letter in read_dead_letters(cluster, topic, span)]
        if not dead_letters:
            return content  # nothing is sent, and the resend reports the missing dead letter
        value_format = await find_value_format(cluster, schemas, dead_letters[0], cluster.is_readable)
        original = dead_letters[0].record
        value = await encode_correction(schemas, original, value_format, content, is_file=True, is_checked=is_checked)
        if is_checked:
            readers = await load_receivers(cluster, dead_letters[0], only_failed_group=only_failed_group)
            require_decodable(readers, original, value)
        if not value_format.frame and not is_text(value) and content in (value + b"\n", value + b"\r\n"):
            print_note("The file's last line break is left out. If it belongs to the binary value, add --unchecked.")
        return value

    try:
        corrected = run_with_cluster(settings, encode)
    except UnreadableValueError as error:
        raise UsageError(f"{error} Nothing was sent. To send the value as it is, add --unchecked.") from None
    if not corrected:
        print(f"warning: {file} is empty, perhaps because a command before this one failed.", file=sys.stderr)
    return corrected


def _read_file(file: Path) -> bytes:
    """Read a file, or standard input for `-`. Raises `UsageError` if it is too large."""
    with nullcontext(sys.stdin.buffer) if str(file) == "-" else file.open("rb") as source:
        content = source.read(VALUE_BYTES_MAX + 1)
    if len(content) > VALUE_BYTES_MAX:
        raise UsageError(f"{file} has more than {VALUE_BYTES_MAX:,} bytes, which is too much for a record")
    return content
