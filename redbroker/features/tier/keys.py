"""The channel of the relay. The other keys of tiering belong to partitions or to the cluster.

`engine/keys.py` explains the notation, and has the other keys.

Responses to an app: rb:{answers:PROCESS}:records

    records        channel  records from the bucket, see features/tier/relay.py
"""


def answers_channel(prefix: str, process: str) -> bytes:
    """Return the channel on which a process receives records from the bucket."""
    return f"{prefix}:{{answers:{process}}}:records".encode()
