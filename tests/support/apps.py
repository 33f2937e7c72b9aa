"""What is behind the public names of an app."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.app.hosting.host import Host
    from redbroker.app.hosting.instance import Instance


def host_of(app: Any) -> Host:
    """What starts and replaces its instances."""
    return app._host


def instance_of(app: Any) -> Instance:
    """The one that has started last."""
    return app._host.instance
