"""The Redis keys of stream tasks, and what they hold.

`engine/keys.py` explains the notation, and has the other keys.

Task of a stream application: rb:{s:APPLICATION:SUBTOPOLOGY:PARTITION}:…

    task         hash     epoch      grows with each owner           owner      <client id>@<host>:<process>
                          commit     number of the last commit       time       stream time
                          producer   producer id of the outputs      mark       until the next commit, see mark_task.lua
                          seen       largest time of a record        cause      "<time> <the record that has it>"
                          partitioner              which explains its keys, see features/streams/advice/partitioners.py
                          example <store> <n>      JSON: an input of a group_by, see run/key_examples.py
                          noted <lookup> joined    time of the latest record that it has joined, for warnings
                          noted <lookup> deleted   time of the latest deletion in its table
                          due        stream time of its next delayed results for an internal topic
                          wanted     time of a record that waits for the delayed results of other tasks
                          failed     "<epoch> <commit>": while both are current, a failure holds the task
                          paused     likewise: it sends no more, because a failure holds another task
                          reached    what `time` would be without the wait for silent partitions
                          shared     time of another task, up to which its timers have fired, see timer_watch.py
                          awaits     "<topic>:<partition>": the slowest partition for which it waits
                          read <topic>             how far it has read an event topic, see stored_waits.py
                          reached <topic>          what `sent` would be without the wait for silent partitions
                          held <topic>             "<commit> <due> <delay>" of the results that it holds back for an
                                                   internal topic. Only valid while that is the last commit
                          in <topic>               next offset to read
                          epoch <topic>            leader epoch of the record before
                          order <topic>            which later records are done, see sorted_input.py
                          out <topic> <partition>  next sequence number of the outputs to this partition
                          delivered                number of the last commit whose outputs are in internal topics
                          sent <topic>             stream time up to which it has sent everything to an internal topic
                          latest <topic>           largest stream time of the records that it has sent there
                          graces                   JSON: what its operators have closed, see graces.py
                          dropped                  JSON: [[operation, "late" | "skipped" | "dead", records], …]
                          ledger                   the recent losses among them, see engine/rules/skipped_events.py
                          counting                 the last epoch whose owner stores `dropped`
                          uncounted                1 if an owner before that has committed without it
                          unmatched                JSON: {join: records that have found no row}
                          reference <topic>        JSON: whether its rows are reference data, see
                                                   features/streams/run/references.py
                          loaded <topic>           time of the first row, if all its events have got reference data
    outbox       list     "<topic> <partition> <record batch>": outputs that may not be in their partitions yet
    store:<NAME>          hash  key -> value; sliding windows and sessions: key -> all its windows
    store:<NAME>:<start>  hash  key -> value in the window that begins at this time
    store:<NAME>:replaced hash  key -> its recent values, if a delayed stream looks up the table
    timers:<NAME>         zset  key, or start of a window, scored by the stream time at which something is due
    timers:<NAME>:replaced zset  key, scored by the time at which its value was last replaced
    clock:<NAME>          zset  key, scored by the time of the clock at which its timer is due
    references:<NAME>:<foreign key>  zset  partition (4 bytes) and key of each row that refers to it, scored by a hash
"""


class _StoreNames:
    """Declares the attribute `_stored_name_of` for `TaskKeys`.

    In the other classes of this module, `__slots__` lists only Redis keys. This attribute is a function, so it is
    declared in a base class.
    """

    __slots__ = ("_stored_name_of",)


class TaskKeys(_StoreNames):
    """The keys of one task of a stream application.

    `stored_as` maps the name of a store to its name in Redis, if the two differ.
    """

    __slots__ = ("outbox", "stem", "task")

    def __init__(
        self,
        prefix: str,
        application_id: str,
        subtopology: str,
        partition: int,
        stored_as: dict[str, str] | None = None,
    ) -> None:
        # `_stored_name_of(name, name)` returns a store's name in Redis. The second argument is the default of `get`.
        self._stored_name_of = (stored_as or {}).get
        self.stem = f"{prefix}:{{s:{application_id}:{subtopology}:{partition}}}:".encode()
        self.task = self.stem + b"task"
        self.outbox = self.stem + b"outbox"

    def store(self, name: str) -> bytes:
        """Return the key of the hash with the entries of a store."""
        return self.stem + f"store:{self._stored_name_of(name, name)}".encode()

    def window(self, name: str, start_ms: int) -> bytes:
        """Return the key of the hash with the entries of one window of a store."""
        return self.stem + f"store:{self._stored_name_of(name, name)}:{start_ms}".encode()

    def emptied(self, name: str) -> bytes:
        """Return the key of the hash with the sliding windows of a store whose aggregate has become None."""
        return self.store(name) + b":emptied"

    def absent(self, name: str) -> bytes:
        """Return the key of the hash with the keys of which a partial copy knows that they have no row."""
        return self.store(name) + b":absent"

    def initial(self, name: str) -> bytes:
        """Return the key of the hash with the rows that a table had before their first changes went to this copy."""
        return self.store(name) + b":initial"

    def replaced(self, name: str) -> bytes:
        """Return the key of the hash with the rows that a table has replaced lately."""
        return self.store(name) + b":replaced"

    def replaced_timers(self, name: str) -> bytes:
        """Return the key of the sorted set with the time at which each of these rows was last replaced."""
        return self.timers(name) + b":replaced"

    def references(self, name: str, foreign_key: bytes) -> bytes:
        """Return the key of the sorted set of the rows that refer to a foreign key."""
        return self.stem + f"references:{self._stored_name_of(name, name)}:".encode() + foreign_key

    def timers(self, name: str) -> bytes:
        """Return the key of the sorted set with a store's timers by stream time."""
        return self.stem + f"timers:{self._stored_name_of(name, name)}".encode()

    def clock_timers(self, name: str) -> bytes:
        """Return the key of the sorted set with a store's timers by the clock."""
        return self.stem + f"clock:{self._stored_name_of(name, name)}".encode()
