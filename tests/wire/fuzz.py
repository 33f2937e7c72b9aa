"""Sends malformed messages, batches and compressed data to every decoder.

    python -m tests.wire.fuzz 600        # seconds; the seed is printed at the start and after a failure

The default test run does the same for a second or two.
"""

import contextlib
import random
import struct
import sys
import time
from typing import Any

from fastcrc import crc32

from redbroker.base.errors import KafkaError
from redbroker.cli.wiring import load_apis
from redbroker.wire.compression import CODECS, compress, decompress
from redbroker.wire.frame import read_request_header
from redbroker.wire.records import HEADER_BYTES, Record, build_batch, iter_records
from redbroker.wire.schema import MalformedMessage, Struct, get_decoder
from redbroker.wire.validation import check_produced
from tests.wire.samples import encoded, malformed, object_of


def fuzz_message(dice: random.Random, shape: Struct, version: int, flexible: bool) -> None:
    """Decode a valid message after changing some of its bytes."""
    valid = encoded(shape, version, flexible, object_of(dice, shape, version))
    decode = get_decoder(shape, version, flexible)
    for _ in range(10):
        data = malformed(dice, valid)
        with contextlib.suppress(MalformedMessage):
            _, pos = decode(data, 0)
            assert pos <= len(data)
        with contextlib.suppress(MalformedMessage):
            read_request_header(data, flexible)


def fuzz_batch(dice: random.Random) -> None:
    """Decode a malformed batch with a matching checksum, as an attacker could send it."""
    records = [
        Record(i, 1000 + i, dice.randbytes(5), dice.randbytes(dice.randrange(300)), [("name", dice.randbytes(3))])
        for i in range(dice.randrange(1, 5))
    ]
    codec = dice.choice(list(CODECS))
    data = bytearray(build_batch(records, codec))
    data[HEADER_BYTES:] = malformed(dice, bytes(data[HEADER_BYTES:]))
    struct.pack_into(">i", data, 8, len(data) - 12)
    if len(data) >= HEADER_BYTES:
        struct.pack_into(">I", data, 17, crc32.iscsi(bytes(data[21:])))
        check_produced(data, 1 << 20)
    with contextlib.suppress(KafkaError):
        list(iter_records(data, bytes_max=1 << 20))


def fuzz_compressed(dice: random.Random) -> None:
    """Decompress malformed data. The output must not exceed its limit."""
    codec = dice.choice(list(CODECS.values()))
    data = malformed(dice, compress(codec, dice.randbytes(50) * dice.randrange(1, 200)))
    with contextlib.suppress(KafkaError):
        assert len(decompress(codec, data, 100_000)) <= 100_000


def main(seconds: float, seed: int) -> None:
    """Run until the time is over."""
    print(f"seed {seed}")
    dice = random.Random(seed)
    targets: list[Any] = [
        (side, version, version >= api.flexible)
        for api in load_apis().values()
        for side in (api.request, api.response)
        for version in range(api.low, api.high + 1)
    ]
    deadline = time.monotonic() + seconds
    rounds = 0
    while time.monotonic() < deadline:
        try:
            fuzz_message(dice, *dice.choice(targets))
            fuzz_batch(dice)
            fuzz_compressed(dice)
        except BaseException:
            print(f"seed {seed}, round {rounds}")
            raise
        rounds += 1
    print(f"{rounds} rounds")


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 60, int(sys.argv[2]) if len(sys.argv) > 2 else time.time_ns())
