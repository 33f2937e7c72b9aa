"""The hash slot of a key.

It is the CRC16/XMODEM of the key's hash tag, modulo 16384, as the specification of Redis Cluster defines. The hash tag
is the part between the first `{` and the next `}`. Without one, or if it is empty, the whole key counts.
`binascii.crc_hqx` is this CRC in C.
"""

from binascii import crc_hqx

SLOTS = 16_384


def key_slot(key: bytes) -> int:
    """Return the hash slot of a key, as Redis Cluster computes it.

    If the key has a hash tag, which is a non-empty part between the first `{` and the next `}`, only the tag is hashed.
    """
    tag_start = key.find(b"{") + 1  # 0 if there is no brace
    if tag_start:
        tag_end = key.find(b"}", tag_start)
        if tag_end > tag_start:
            key = key[tag_start:tag_end]
    return crc_hqx(key, 0) & (SLOTS - 1)  # CRC16 modulo the number of slots
