"""What people type who know Kafka's tools and kcat, or paste from documents, and what to type here."""

import re
import sys
from itertools import pairwise

from redbroker.base.errors import UsageError

DASH = "[\u2010-\u2015\u2212]"
PASTED_CHARACTER = re.compile(f"^{DASH}|(?:^|=)[\u2018-\u201f\u00ab]|[\u00a0\u2007\u200b\u202f\ufeff]")
"""Dashes and quotes of word processors where the shell needs others, and spaces that separate no words."""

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


def check_pasted(words: list[str]) -> None:
    """Report the first dash, quote or space of a word processor in a command line.

    Raises `UsageError` for a flag such as `–partitions`, which would be taken as the name of a topic. Other such
    characters get only a warning, because they may be meant.
    """
    for previous_word, word in pairwise(["", *words]):
        if match := PASTED_CHARACTER.search(word):
            character = match[0][-1]  # the match can also include a `=` before it
            finding = f"the command has the character U+{ord(character):04X} {character!r}"
            sentence = f"{finding} of a word processor or web page; fix: type -, ' or a space instead"
            looks_like_flag = re.match(f"{DASH}+-?[a-z]", word)
            may_be_option_value = previous_word.startswith("-")
            if looks_like_flag and not may_be_option_value:
                raise UsageError(sentence)
            print(f"warning: {sentence}, unless it is meant.", file=sys.stderr)
            return
