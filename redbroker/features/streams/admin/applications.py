"""Loads the stored descriptions of stream applications."""

from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError, suggest_similar_name
from redbroker.features.streams.storage.applications import Applications

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.state.description import Application


def get_application_store(engine: Engine) -> Applications:
    """Return the object that reads and changes the descriptions of stream applications in Redis."""

    return Applications(engine.storage, engine.durability, engine.settings.key_prefix)


async def load_application(engine: Engine, name: str) -> Application:
    """Load the description of a stream application. Raises RESOURCE_NOT_FOUND, with a similar name if there is one."""
    from redbroker.features.streams.state.description import read_application

    store = get_application_store(engine)
    description_json = await store.read(name)
    if description_json is None:
        names = await store.all()
        suggestion = suggest_similar_name(name, names, "; `redbroker streams list` shows all applications.")
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"there is no stream application {name}{suggestion}")
    return read_application(name, description_json)
