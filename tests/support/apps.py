"""What is behind the public names of an app."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.app.hosting.host import Host
    from redbroker.app.hosting.instance import Instance


def host_of(app: Any) -> Host:
    """What starts and replaces its instances."""
    return app._host


def instance_of(app: Any) -> Instance:
    """The one that has started last. Clients of faults also run with 0.7.0, whose app has `failure` and `streams`."""
    return app._host.instance if hasattr(app, "_host") else app
