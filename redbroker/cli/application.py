"""The typer application: all commands and their options. A call imports only the module of its own command."""

from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from redbroker.app.commands import NAMES
from redbroker.base.errors import UsageError
from redbroker.base.secret import cut_url
from redbroker.base.unix import IS_UNIX, describe_need_of_unix
from redbroker.cli import login
from redbroker.cli.service_commands import add_service_command

COMMANDS = {
    "dev": "Run a broker with embedded storage: no Redis is needed. A second one on the same folder joins the first.",
    "worker": "Run a worker until SIGTERM or Ctrl-C. It finishes the requests it has, then exits.",
    "voter": "Run a voter until SIGTERM or Ctrl-C.",
    "cluster": "Set the rules of the cluster, or delete a prefix. Create and change a cluster with voters.",
    "run": "Run the handlers, jobs and streams of your app until SIGTERM or Ctrl-C.",
    "check": "Check whether a deploy of your app would break a reader of its topics and queues. It changes nothing.",
    "asyncapi": "Print the AsyncAPI 3 document of your app as JSON. It needs no connection.",
    "outbox": "Show, retry and discard the events in the outbox of your app, or move it to another cluster.",
    "topic": "Create, show, change and delete topics.",
    "produce": "Send each line of standard input, or of a file, as a record.",
    "consume": "Print the records of a topic: the values, also keys and headers, or one JSON object per line.",
    "group": "Show, move, rename and delete consumer groups.",
    "lag": "Show how far groups are behind, in records and in time."
    " The time is the age of the oldest uncommitted record.",
    "services": "Show which services write and read which topics and queues, how fast, and what waits.",
    "trace": "Follow a key through all topics:"
    " show its records and jobs, and which groups are done, wait or have failed.",
    "queue": "Show job queues, cancel or start their jobs, and pause them.",
    "streams": "Show stream applications, and delete their state.",
    "transaction": "Show transactions, and abort those that hold up consumers.",
    "dlq": "Show dead letters, and retry, resend or dismiss them.",
    "user": "Create, list and delete the users that log in to workers.",
    "acl": "Show and change what users may do.",
    "quota": "Limit how much users, client ids and addresses may use.",
    "config": "Show or change the configs of a group, or the broker configs that are set (see `cluster config`).",
    "console": "Show topics, messages, groups and dead letters in a browser, until Ctrl-C."
    " Only this machine can connect.",
    "doctor": "List what needs a person now, and what can lose records, each with its fix.",
    "memory": "Show what fills the memory of Redis, the largest part first.",
    "bench": "Measure appends and reads on this storage, in a topic that is deleted afterwards.",
    "size": "Calculate the memory, storage and costs of a topic, with and without tiered storage.",
    "tier": "Show and check the bucket with the older records of tiered topics.",
    "mirror": "Copy topics from Kafka with their offsets, while clients move.",
    "version": "Show the versions of RedBroker, Python and the main libraries.",
}
"""The first paragraph of the help of each command. `redbroker --help` shows them without importing the commands."""

HELP_SECTIONS = {
    "Run, check and repair your services": ("run", "check", "trace", "group", "dlq", "doctor", "console"),
    "Topics and records": ("topic", "produce", "consume", "lag", "services"),
    "More for services, jobs and streams": ("outbox", "asyncapi", "queue", "streams", "transaction"),
    "Serve Kafka clients": ("dev", "worker", "user", "acl", "quota", "mirror"),
    "Operate a cluster": ("cluster", "voter", "config", "memory", "size", "tier", "bench", "version"),
}
"""How `redbroker --help` groups the commands. The first section is enough to take a service to production."""

UNIX_COMMANDS = ("dev", "worker", "voter", "mirror")
"""They need the signals, forks or file locks of Unix."""

NAME_WIDTH = max(map(len, COMMANDS))
HELP_FLAGS = ["-h", "--help"]
HELP_WIDTH_MAX = 1_000
"""Help is as wide as the terminal, not only 80 characters."""


def run(words: list[str]) -> None:
    """Run a command line. This always ends with an exception: `SystemExit`, unless the command raises another.

    Each command is first registered as a placeholder with only its name and summary. For a fast start, `_LazyGroup`
    then imports only the command that `words` name.
    """
    root = build_root()
    for name, summary in COMMANDS.items():
        root.add_command(TyperCommand(name, short_help=summary))
    root(words, prog_name="redbroker")


def build_root() -> Any:
    """Build the command `redbroker` with its own options, but without subcommands."""
    return get_command(_build_empty_app(_LazyGroup))


def load_command(name: str) -> Any:
    """Import the module of a subcommand of `redbroker`, and build that subcommand."""
    root: Any = get_command(build_application([name]))
    command = root.commands[name]
    _fill_short_help(command)
    return command


class _LazyGroup(TyperGroup):
    """The root command `redbroker`. Its subcommands are placeholders, until a command line names one of them."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Import the command that `args[0]` names, register it, and let typer look it up as usual.

        Until now, the group had only a placeholder for that command. Typer also calls this for shell completion.
        """
        if args[0] in UNIX_COMMANDS and not IS_UNIX:
            raise UsageError(describe_need_of_unix(f"The command {args[0]}"))
        if args[0] in COMMANDS:
            self.add_command(load_command(args[0]))
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the command. Typer's error for a wrong word repeats it, so cut a URL there: it may have a password."""
        urls = [word for word in ctx.args if "://" in word]
        try:
            return super().invoke(ctx)
        except typer.TyperException as error:
            for url in urls:
                error.message = error.message.replace(url, cut_url(url))
            raise

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """List the commands by section, and only then the options, which few calls need."""
        for title, names in HELP_SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(NAME_WIDTH), COMMANDS[name]) for name in names])
        super().format_options(ctx, formatter)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write nothing, because `format_options` has listed the commands."""


def _fill_short_help(command: Any) -> None:
    """Set the summary of a command, and of each of its subcommands, to the whole first paragraph of its help.

    By default, typer would shorten the summary.
    """
    first_paragraph, _, _ = (command.help or "").partition("\n\n")
    command.short_help = " ".join(first_paragraph.split())
    for subcommand in getattr(command, "commands", {}).values():
        _fill_short_help(subcommand)


def build_application(words: list[str]) -> typer.Typer:
    """Build the typer application with the command that `words` begin with, or else with all commands."""
    app = _build_empty_app(TyperGroup)
    begins_with_command = bool(words) and words[0] in COMMANDS
    names = [words[0]] if begins_with_command else list(COMMANDS)
    for name in names:
        if name in NAMES:  # a command of `redbroker.app.commands`
            add_service_command(app, name)
            continue
        module = import_module(f"redbroker.cli.{name}")
        if hasattr(module, "app"):  # it has subcommands
            app.add_typer(module.app, name=name)
        else:  # a single command; its module may have a class `Command` that parses the arguments in its own way
            app.command(name, cls=getattr(module, "Command", None))(module.command)
    return app


def _build_empty_app(group: type[TyperGroup]) -> typer.Typer:
    """Build the typer application with the options of `redbroker` itself, but without commands."""
    app = typer.Typer(
        name="redbroker",
        cls=group,
        help="Kafka's model and wire protocol on the Redis you already run.",
        no_args_is_help=True,
        invoke_without_command=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # rich doubles the time of a call, and cuts off long flags
        context_settings={"help_option_names": HELP_FLAGS, "max_content_width": HELP_WIDTH_MAX},
    )
    app.callback()(_apply_root_options)
    return app


def _make_login_option(flag: str, metavar: str, help: str) -> Any:
    return typer.Option(flag, metavar=metavar, help=help, show_default=False)


def _apply_root_options(
    ctx: typer.Context,
    bootstrap_server: Annotated[
        str | None,
        _make_login_option(
            "--bootstrap-server",
            "HOST:PORT",
            "Use the Kafka port instead of Redis: for topic, produce, consume, group, lag, services, trace, dlq,"
            " queue, transaction, user, acl, quota and memory.",
        ),
    ] = None,
    kafka_username: Annotated[
        str | None, _make_login_option("--user", "NAME", "Log in there as this user, with TLS.")
    ] = None,
    kafka_password_file: Annotated[
        str | None, _make_login_option("--password-file", "FILE", "Its password or token. Default: ask for it.")
    ] = None,
    kafka_mechanism: Annotated[
        str | None,
        _make_login_option("--mechanism", "NAME", "SCRAM-SHA-512 (default), SCRAM-SHA-256, PLAIN or OAUTHBEARER."),
    ] = None,
    kafka_tls_ca_file: Annotated[str | None, _make_login_option("--ca-file", "FILE", "The CA of the workers.")] = None,
    kafka_tls_cert_file: Annotated[
        str | None, _make_login_option("--cert-file", "FILE", "A client certificate.")
    ] = None,
    kafka_tls_key_file: Annotated[str | None, _make_login_option("--key-file", "FILE", "Its private key.")] = None,
    version: Annotated[bool, typer.Option("--version", help="Show the versions and exit.")] = False,
) -> None:
    """Remember the login options before the command, or print the versions and exit for --version.

    As the callback of the application, this also makes typer expect a command name.
    """
    login.remember(ctx.params)
    if version:
        from redbroker.cli.version import command

        command()
        raise typer.Exit
