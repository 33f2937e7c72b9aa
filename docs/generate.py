"""Generate pages of docs/ from the code: `make docs`. tests/test_house.py fails if a page is out of date."""

from collections.abc import Iterable
from functools import partial
from pathlib import Path

from docs import commands, monitoring, sdk_reference, sdk_settings
from docs.docstrings import page
from docs.protocol import format_api_index, format_api_tables
from redbroker.features.streams.plan import changes
from redbroker.settings.config import NotGiven, Settings
from redbroker.settings.kafka_configs.tables import RULES

DOCS = Path(__file__).parent
BY_HAND = "<!-- `make docs` generates what stands above this line, and keeps what follows. -->\n"

FIRST = ("storage_url", "host", "port", "advertise", "allow_anonymous", "http_port", "http_host", "log_level")
"""Settings that most workers need."""
SAME = ("replicas", "cluster_id", "tier_url", "acls", "super_users", "allow_everyone_if_no_acl_found")
"""Settings that the cluster does not store, although they must be the same in all workers."""


def settings_page() -> str:
    """docs/reference/settings.md: all settings, those that most workers need first."""
    others = [name for name in Settings.model_fields if name in vars(Settings) and name not in {*FIRST, *SAME}]
    return "\n".join(
        [
            "# Settings",
            "",
            "These are the settings of workers and commands. The SDK has [its own page](sdk-settings.md).",
            "",
            "Set `http_port` as the environment variable `REDBROKER_HTTP_PORT`, or as a line `http_port = 9644` in a",
            "TOML file whose path is in `REDBROKER_CONFIG`. Flags of commands override environment variables, and",
            "these override the file.",
            "",
            "Times and sizes can have a unit: `30s`, `7d`, `512MiB`, `1.5GB`. An empty variable means that the",
            "setting is unset, except for texts such as `host`.",
            "",
            "`make docs` generates this page from `config.py` and `cluster_rules.py` in `redbroker/settings/`.",
            "",
            "## Most workers need these",
            "",
            *rows_of(FIRST),
            "## Other settings of one process",
            "",
            *rows_of(others),
            "## The same in all workers",
            "",
            *rows_of(SAME),
            "## Rules of the cluster",
            "",
            "[The guide](../guides/workers.md#rules-of-the-cluster) shows how to set them, and when a setting applies.",
            "",
            "| broker config | setting | default | |",
            "|---|---|---|---|",
            *(f"| `{config}` {row}" for config, row in zip(RULES.values(), rows_of(RULES)[2:], strict=False)),
            "",
            "## Other limits",
            "",
            *rows_of(("topics_max", "partitions_max", "groups_max", "transactional_ids_max", "metadata_refresh_ms")),
            "An error can name a limit that is not on this page. Set it like the other settings.",
            "",
        ]
    )


def rows_of(names: Iterable[str]) -> list[str]:
    """A Markdown table with one row per setting."""
    rows = []
    for name in names:
        field = Settings.model_fields[name]
        description = (field.description or "").replace("|", "\\|")
        has_default = field.default not in (None, "", ()) and not isinstance(field.default, NotGiven)
        default = f"`{toml(field.default)}`" if has_default else ""
        rows.append(f"| `{name}` | {default} | {description} |")
    return ["| setting | default | |", "|---|---|---|", *rows, ""]


def toml(value: object) -> str:
    """A default as it is written in the file and in environment variables."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def protocol_page() -> str:
    """docs/reference/protocol.md: the tables of APIs, and the sections that the page has after `BY_HAND`."""
    _, kept = (DOCS / "reference/protocol.md").read_text().split(BY_HAND)
    return f"{format_api_tables()}\n{BY_HAND}{kept}"


def streams_page() -> str:
    """docs/reference/stream-changes.md, with the table of changes."""
    head = "| change | the start |\n|---|---|\n"
    before, _, rest = (DOCS / "reference/stream-changes.md").read_text().partition(head)
    rows = "".join(f"| {rule.change} | {rule.result} |\n" for rule in changes.RULES)
    return before + head + rows + rest[rest.index("\n\n") + 1 :]


def decisions_page() -> str:
    """The list of decisions."""
    paths = sorted((DOCS / "internals" / "decisions").glob("[0-9]*.md"))
    lines = [f"- [{path.read_text().splitlines()[0].removeprefix('# ')}]({path.name})" for path in paths]
    return page("Decisions", "the titles in this folder", "Each says why a part is built this way.", "\n".join(lines))


PAGES = {
    **{f"reference/sdk-{part}.md": partial(sdk_reference.sdk_page, part) for part in sdk_reference.PARTS},
    "reference/commands.md": commands.commands_page,
    "reference/metrics.md": monitoring.metrics_page,
    "reference/alerts.md": monitoring.alerts_page,
    "internals/decisions/README.md": decisions_page,
    "reference/stream-changes.md": streams_page,
    "reference/settings.md": settings_page,
    "reference/protocol.md": protocol_page,
    "../redbroker/broker/api_index.py": format_api_index,
    "reference/sdk-settings.md": sdk_settings.page,
    "../redbroker/client/keywords.py": sdk_settings.module,
}


if __name__ == "__main__":
    for name, generate in PAGES.items():
        (DOCS / name).write_text(generate())
