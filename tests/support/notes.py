"""What commands and apps have noted for the audit log of a worker."""

import orjson

from tests.support.servers import Server


def noted(server: Server) -> list[str]:
    """The changes since the last call, each with its details."""
    key = "rb:{meta}:unlogged"
    notes = [orjson.loads(note.partition(b" ")[2]) for note in server.command("LRANGE", key, 0, -1)]
    server.command("DEL", key)
    assert all(note.pop("author").count("@") == 1 and note.pop("api") in ("sdk", "command") for note in notes)
    return [" ".join(note.values()) for note in notes]
