"""How far a commit reaches. While a key waits, its offset stays the same, and only its note of done records grows."""

from functools import lru_cache
from typing import NamedTuple

from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.done_records import parse_done
from redbroker.engine.rules.ranges import clip_ranges, count_offsets


class CommitReach(NamedTuple):
    """What a commit calls done: all before `offset`, and some records from there to before `done_end`.

    done_count     the offsets before `done_end` that it does not list as open, from 0 on
    certain_count  those that are done for certain: a note that names keys does not list their waiting records
    journal        the name of the journal that has its note, if there is one
    may_skip       whether its note can count skipped events as done, which the next owner reads again
    """

    offset: int
    done_end: int
    done_count: int
    certain_count: int
    journal: str = ""
    may_skip: bool = False

    @classmethod
    def without_note(cls, offset: int) -> CommitReach:
        """Return the reach of a commit that has only an offset."""
        return cls(offset, done_end=offset, done_count=offset, certain_count=offset)

    @property
    def has_note(self) -> bool:
        """Whether it says anything of the records after its offset."""
        return self.done_end > self.offset

    def is_behind(self, other: CommitReach) -> bool:
        """Return whether `other` calls a record done that this commit does not."""
        return self.offset < other.offset or self.done_end < other.done_end or self.done_count < other.certain_count

    def without_count(self) -> CommitReach:
        """Return the reach without what it says of single records between `offset` and `done_end`."""
        return self._replace(certain_count=self.offset)

    def cut_at(self, end: int) -> CommitReach:
        """Return what is certain of it in a log that is truncated to `end`."""
        if end >= self.done_end:
            return self
        return CommitReach.without_note(min(self.offset, end))._replace(done_end=end)


@lru_cache(maxsize=32)  # a commit is measured when it is sent, and again when it is confirmed
def measure_reach(offset: int, metadata: str) -> CommitReach:
    """Return the reach of a commit. It needs no entries of a journal, because the metadata sums them up."""
    if pointer := parse_pointer(offset, metadata):
        done_count = max(offset, pointer.end - pointer.open_count)
        return CommitReach(
            offset,
            done_end=max(offset, pointer.end),
            done_count=done_count,
            certain_count=done_count,
            journal=pointer.name,
            may_skip=True,
        )
    done = parse_done(offset, metadata)
    if done is None or done.end <= offset:
        return CommitReach.without_note(offset)
    done_count = done.end - count_offsets(clip_ranges(done.open_ranges, offset, done.end))
    return CommitReach(
        offset,
        done_end=done.end,
        done_count=done_count,
        certain_count=offset if done.open_names else done_count,
        may_skip=bool(done.open_types),
    )
