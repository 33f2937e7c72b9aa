"""The functions of `_repeated.c`."""

from collections.abc import Callable

def read_repeated(
    frames: list[object],
    repeat: tuple[bytes, bytes, bool, bool, int, int, int, Callable[[memoryview], int]],
    now_ms: int,
    newest_ms: int,
    /,
) -> tuple[list[bytes | bytearray | memoryview], list[int], int]:
    """Read frames from the start of the list, for as long as each equals an earlier Produce request but for its batch.

    Only the correlation id and the batch may differ. Returns the batches, the correlation ids, and the number of
    records. Either all returned batches have a producer id, or none has.

    `repeat` describes the earlier request and what a batch must satisfy. Its items are:
    - the bytes of the api key and version
    - the bytes between the correlation id and the batch
    - whether the version is flexible
    - whether each record must have a key
    - a bit for each codec that is allowed
    - the largest size of a batch
    - the first producer id that needs a transaction
    - the function for checksums
    """

def encode_responses(
    before: bytes, after: bytes, correlation_ids: list[int], base_offsets: list[int], log_start_offset: int, /
) -> bytes:
    """Encode the responses to the requests that `read_repeated` has read, one after another."""

def place_batches(
    buffer: memoryview,
    position: int,
    batches: list[bytes | bytearray | memoryview],
    offset: int,
    leader_epoch: int,
    record_count: int,
    /,
) -> tuple[list[int], list[int], list[int]]:
    """Copy batches into `buffer`, with their offsets and leader epoch. The C version of `repeated.place_in_python`."""
