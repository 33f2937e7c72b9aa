"""`redbroker user`: creates, lists and deletes the users that log in to workers. It needs no worker.

A password is never an argument, because other users of the machine can read the arguments of every process.
"""

import enum
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.names import check_unquoted, parse_user_name
from redbroker.admin.users import PASSWORD_BYTES_MAX, check_password
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.base.text_files import NotUtf8Error, extract_password
from redbroker.cli.completion import complete_users
from redbroker.cli.output import print_json, print_result, print_rows
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    add_storage_name,
    confirm,
    run_with_cluster,
)
from redbroker.security.scram import Mechanism
from redbroker.security.users import find_name_problem, find_password_problem
from redbroker.settings.secret_files import format_path_unless_secret

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Create, list and delete the users that log in to workers.")


class MechanismName(enum.StrEnum):
    """The mechanisms, as the command line names them."""

    SCRAM_SHA_256 = "SCRAM-SHA-256"
    SCRAM_SHA_512 = "SCRAM-SHA-512"


@app.command()
def create(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    password_file: Annotated[
        Path | None, typer.Option(help="Read the password from this file instead of the terminal. -: standard input.")
    ] = None,
    mechanism: Annotated[MechanismName | None, typer.Option(help="Allow only this mechanism. Default: both.")] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Give an existing user another password.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Create a user, or replace its password. The command asks for the password."""
    name = parse_user_name(name)
    if problem := find_name_problem(name):
        raise UsageError(problem)
    settings = load_cluster_settings(storage)
    exists = name in run_with_cluster(settings, load_users)
    if not exists:
        check_unquoted(name, "user create")
    elif not replace:
        raise UsageError(f"the user {name} exists; fix: add --replace to give it another password")
    mechanisms = [scram for scram in Mechanism if mechanism is None or mechanism == scram.sasl_name]
    password = read_password(password_file)
    run_with_cluster(settings, lambda cluster: cluster.security.set_password(name, password, mechanisms))
    if output is Format.JSON:
        print_json({"user": name, "mechanisms": [scram.sasl_name for scram in mechanisms]})
    elif not exists:
        print(f"created {escape_controls(name)}")
    elif mechanism:
        print(f"replaced the password of {escape_controls(name)}, which can use only {mechanism} now")
    else:
        print(f"replaced the password of {escape_controls(name)}")


@app.command("list")
def list_users(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """List the users and the mechanisms that they can use."""
    settings = load_cluster_settings(storage)
    users = run_with_cluster(settings, load_users)
    rows = []
    for name, mechanisms in users.items():
        sasl_names = [mechanism.sasl_name for mechanism in mechanisms]
        rows.append({"user": name, "mechanisms": sasl_names if output is Format.JSON else ", ".join(sasl_names)})
    print_rows(rows, output, if_empty=add_storage_name("no users yet: redbroker user create NAME", settings))


@app.command()
def delete(
    names: Annotated[list[str], typer.Argument(metavar="NAME", autocompletion=complete_users)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete users. Workers close their connections at once. Their ACLs remain."""
    names = [parse_user_name(name) for name in names]
    settings = load_cluster_settings(storage)
    users = run_with_cluster(settings, load_users)
    if missing := set(names) - users.keys():
        raise UsageError(f"there is no user {min(missing)}; `redbroker user list` shows all users")
    if not confirm(f"delete {', '.join(names)}", yes=yes, dry_run=dry_run, output=output):
        return
    run_with_cluster(settings, lambda cluster: cluster.security.delete_users(names))
    print_result(output, f"deleted {', '.join(map(escape_controls, names))}", [{"deleted": name} for name in names])


async def load_users(cluster: Cluster) -> dict[str, list[Mechanism]]:
    """Return the users with their mechanisms."""
    return await cluster.security.load_users()


def read_password(file: Path | None) -> str:
    """Read a new password from `file`, from standard input if it is `-`, or from the terminal if it is None.

    A password that is too short raises `UsageError` if it was typed on the terminal. From a file, it only causes a
    warning, so that scripts continue.
    """
    if file is None:
        if not sys.stdin.isatty():
            raise UsageError("there is no terminal to read the password from; fix: use --password-file")
        typed_password = str(typer.prompt("Password", hide_input=True, confirmation_prompt=True))
        if problem := find_password_problem(typed_password):
            raise UsageError(problem)
        return typed_password
    if str(file) == "-":
        content = sys.stdin.buffer.read(PASSWORD_BYTES_MAX + 1)
    else:
        try:
            with file.open("rb") as opened:
                content = opened.read(PASSWORD_BYTES_MAX + 1)
        except OSError as error:
            # The message of the error has the path, and a user may have passed the password itself as the path.
            name = format_path_unless_secret("password_file", file) or "the password file"
            raise UsageError(f"{name} cannot be read: {error.strerror}") from None
    try:
        password = extract_password(content)
    except NotUtf8Error as error:
        raise UsageError(f"the password is {error}") from None
    check_password(password, len(content))
    if problem := find_password_problem(password):
        print(f"warning: {problem}, and repeat this command with --replace.", file=sys.stderr)
    return password
