"""A client that sends single requests of any API, in any version, to any Kafka server."""

import asyncio
import itertools
import ssl
from typing import Any

from redbroker.broker.api import Api
from redbroker.cli.wiring import load_apis
from redbroker.wire.schema import Struct
from tests.support.worker import request_frame, response_of

RESPONSE_S = 30
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class WireClient:
    """Sends one request after the other over one connection, with TLS if there is a context for it."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self._address = (host, port)
        self._tls = tls
        self._stream: Stream | None = None
        self._turn = asyncio.Lock()
        self._numbers = itertools.count(1)
        self._apis = {each.name: each for each in load_apis().values()}

    def api(self, name: str) -> Api:
        """Return an API by Kafka's name of it."""
        return self._apis[name]

    async def ask(self, name: str, version: int, **fields: Any) -> Any:
        """Return the response. Structs in `fields` are dicts. Raise ConnectionError if the server disconnects."""
        api = self.api(name)
        frame = request_frame(api, version, next(self._numbers), **_structs(api.request, fields))
        async with self._turn:
            reader, writer = self._stream = self._stream or await asyncio.open_connection(*self._address, ssl=self._tls)
            writer.write(len(frame).to_bytes(4, "big") + frame)
            try:
                async with asyncio.timeout(RESPONSE_S):
                    size = int.from_bytes(await reader.readexactly(4), "big")
                    body = await reader.readexactly(size)
            except asyncio.IncompleteReadError:
                self.close()
                raise ConnectionError(f"the server closed the connection after {name} v{version}") from None
        return response_of(api, version, body[4:])

    def close(self) -> None:
        """Close the connection."""
        if self._stream:
            self._stream[1].close()
            self._stream = None


def _structs(struct: Struct, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields with dicts replaced by the structs of the API."""
    inner = {each.name: each.struct for each in struct.fields if each.struct is not None}

    def built(struct: Struct, value: Any) -> Any:
        if isinstance(value, dict):
            return struct.cls(**_structs(struct, value))
        return [built(struct, each) for each in value]

    return {name: built(inner[name], value) if name in inner and value else value for name, value in fields.items()}
