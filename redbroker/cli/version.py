"""`redbroker version`: the installed versions."""

from redbroker.cli.shared import Format, FormatOption


def command(output: FormatOption = Format.TEXT) -> None:
    """Show the versions of RedBroker, Python and the main libraries."""
    from redbroker.app.commands import version

    version.command(output.value)
