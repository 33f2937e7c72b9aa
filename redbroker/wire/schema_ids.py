"""Where a record has the id of its schema: at the start of its key or value, or in a header.

start of the data                           0x00 | id, 4 bytes | Protobuf: which message of the file
header __key_schema_id, __value_schema_id   the same, or 0x01 | GUID, 16 bytes | Protobuf: which message
"""

from collections.abc import Sequence

Headers = Sequence[tuple[str, bytes | None]]

ID_MAGIC = 0
ID_PREFIX_BYTES = 5
GUID_MAGIC = 1
GUID_PREFIX_BYTES = 17


class DataWithHeaderId(bytes):
    """A key or value with the schema id from its record's header put before it.

    Only a header can have a GUID as its id. So a leading 0x01 means a GUID in bytes of this class, but not in others.
    """


def prepend_header_id(data: bytes | None, headers: Headers, part: str) -> bytes | None:
    """If a header has the schema id of the key or value, return the data with this id before it. Else return the data.

    `part` is "key" or "value".
    """
    if not headers or not isinstance(data, bytes):
        return data
    schema_id = dict(headers).get(f"__{part}_schema_id")
    return DataWithHeaderId(schema_id + data) if schema_id else data


def remove_id_header(headers: Headers, part: str) -> Headers:
    """Return the headers without the schema id of the key or value (`part`).

    A decoded record may be sent on with its headers, but with a newly encoded key or value. The old header would then
    make consumers decode the new bytes with the wrong schema.
    """
    if not headers:
        return headers
    id_header = f"__{part}_schema_id"
    return [header for header in headers if header[0] != id_header]


def read_id_prefix(data: bytes) -> bytes:
    """Return the magic byte and the schema id or GUID with which the data begin, or empty bytes if there are none.

    An id of 2**31 or more does not count as one. A registry would respond to it as it does to a wrong URL, which looks
    like an outage, so the consumer would retry the record forever.
    """
    if len(data) >= ID_PREFIX_BYTES and data[0] == ID_MAGIC and data[1] < 0x80:  # the id is below 2**31
        return data[:ID_PREFIX_BYTES]
    if type(data) is DataWithHeaderId and len(data) >= GUID_PREFIX_BYTES and data[0] == GUID_MAGIC:
        return data[:GUID_PREFIX_BYTES]
    return b""
