"""Finds the name under which a program or a Kafka client appears on the map of services."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

UNNAMED = "python"
"""The name of a program that has no file, as with `python -c`."""
NAME_CHARACTERS_MAX = 200
INSTANCE_SUFFIX = re.compile(r"[-_.]?[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-.*|-\d+$", re.DOTALL)
"""What differs between the processes of one program: a UUID with all that follows, or a number at the end."""
DEFAULT_CLIENT_ID = re.compile(
    r"|rdkafka|redbroker|sarama|kgo|kafkajs|producer|consumer(-.*)?|(aiokafka|kafka-python)(-.*)?|.*\(github\.com/.*"
)
"""The ids that client libraries choose if the user sets none."""


def find_module_name(module_globals: Mapping[str, Any]) -> str:
    """Return the name of a module. For the main program, that is the name after `python -m`, or that of its file."""
    name = module_globals.get("__name__", "__main__")
    if name not in ("__main__", "__mp_main__"):  # a child of `multiprocessing` has the second
        return str(name)
    spec = module_globals.get("__spec__")
    if spec is not None:
        return str(spec.name).removesuffix(".__main__")
    return Path(module_globals.get("__file__") or UNNAMED).stem


def name_kafka_client(client_id: str | None, fallback: str) -> str:
    """Return the client id without the number of its instance, or `fallback` if the id is the default of a library."""
    name = INSTANCE_SUFFIX.sub("", (client_id or "")[:NAME_CHARACTERS_MAX])
    return fallback[:NAME_CHARACTERS_MAX] if DEFAULT_CLIENT_ID.fullmatch(name) else name
