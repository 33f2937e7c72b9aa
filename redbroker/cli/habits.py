"""What people type who know Kafka's tools and kcat, and what to type here."""

import re

REPLACEMENTS = {
    **dict.fromkeys(
        ("--user", "--password-file", "--mechanism", "--ca-file", "--cert-file", "--key-file"),
        "no flag; or for a login, the same option before the command",
    ),
    "--command-config": "--user, --password-file and --ca-file before the command, or a file in REDBROKER_CONFIG",
    "--topic": "the topic without a flag",
    "--group": "the group without a flag; `consume` needs none",
    "--allow-principal": "the user without a flag",
    "--replication-factor": "no flag: each replica of Redis has a copy",
    "--from-beginning": "no flag: it begins at the start",
    "--to-earliest": "--to start",
    "--to-latest": "--to end",
    "--shift-by": "--by",
    "--members": "no flag: it shows them",
    "--max-messages": "--count",
    "--property": "--key-separator, or to read: --keys and --headers",
    "--add-config": "--set, of the command `topic config` or `config`",
    "--delete-config": "--unset, of the command `topic config` or `config`",
    "--create": "create",
    "--list": "list",
    "--describe": "describe",
    "--delete": "delete",
    "--alter": "config",
    "--reset-offsets": "seek",
    "reset-offsets": "seek",
    "reset": "seek",
    "alter": "config, or add-partitions",
    "rm": "delete",
    "-b": "--bootstrap-server",
    "-t": "the topic without a flag",
    "-C": "no flag",
    "-P": "no flag",
    "-e": "no flag: it stops at the end",
    "-J": "--format json",
    "-K": "-k",
}


def suggest_replacement(failure: BaseException | None) -> str | None:
    """Return what to type instead of the unknown flag or command in this error of typer, or None if we do not know."""
    match = re.match(r"No such (?:option|command):? '?([\w-]+)", str(failure))
    if match is None:
        return None
    unknown_word = match[1]
    if unknown_word not in REPLACEMENTS:
        return None
    return f"instead of {unknown_word}, use {REPLACEMENTS[unknown_word]}"
