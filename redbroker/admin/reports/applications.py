"""The stored descriptions of stream applications."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.streams.applications import Applications
    from redbroker.streams.description import Application


def applications_of(engine: Engine) -> Applications:
    """The list of stream applications."""
    from redbroker.engine.streams.applications import Applications

    return Applications(engine.storage, engine.durability, engine.settings.key_prefix)


async def described(engine: Engine, name: str) -> Application:
    """The stored description of an application. Raises RESOURCE_NOT_FOUND, with a similar name if there is one."""
    from redbroker.streams.description import read_application

    text = await applications_of(engine).read(name)
    if text is None:
        names = await applications_of(engine).all()
        meant = did_you_mean(name, names, "; `redbroker streams list` shows all applications.")
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"there is no stream application {name}{meant}")
    return read_application(name, text)


async def applications_with(engine: Engine, topic: str) -> list[Application]:
    """The stream applications that read a topic."""
    from redbroker.streams.description import read_application

    texts = await applications_of(engine).all()
    reading = {name: text for name, text in texts.items() if f'"{topic}"'.encode() in text}  # others may be unreadable
    found = [read_application(name, text) for name, text in reading.items()]
    return [each for each in found if any(topic in part.topics for part in each.parts)]
