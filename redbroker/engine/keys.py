"""The Redis keys of partitions, groups, transactions and the cluster, and what they hold.

    rb:{orders:0}:log        partition 0 of the topic `orders`
    rb:{g:payments}:head     the group `payments`
    rb:{meta}:topics         the cluster

`rb` is the setting `key_prefix`. The part in braces is the hash tag. All keys of a partition, of a group or of the
cluster have the same one, so they are in one slot, and one script can use them all.

Keys with other hash tags are described where they are used: `{s:…}` in features/streams/storage/keys.py, `{r:…}` in
features/jobs/storage/keys.py, and `{answers:…}` in features/tier/keys.py.

Times are server times in ms, unless another unit is named. All databases of a server share its channels, so a counter
on a channel begins with zeros that name the database (lua/lib/announce.lua).


Partition: rb:{TOPIC:PARTITION}:…

    log          stream   one entry per batch:   3-41   b  <record batch, as the producer sent it>
                                                 3-57   b  <record batch>
                                                 │ └─ offset of the last record in the batch
                                                 └─── leader epoch
                          Another form of entry must have another field than `b`, but begin with the header of a batch:
                          then scripts find times and sizes, and readers that do not know it return an error
    state        hash     offsets   0         start          cleaned          confirmed         next
                                    │ deleted │  compacted   │ not compacted  │  not yet on     │
                                    │         │              │                │  all copies     │
                          bytes     0         trimmed        cleaned_written  confirmed         written

        id               topic id, 32 hex digits                 created      creation time of the topic
        next             log end offset                          start        log start offset
        written          bytes that were ever appended           trimmed      about how many of them are deleted
        confirmed        "<offset> <written>", the high watermark; only with replicas
        batches          batches that were ever appended         largest      bytes of the largest batch
        time             largest timestamp                       time_at      last offset of the batch that has it
        untimed          "<ms> <offset>": no batch before this offset has a timestamp; the janitor saw them at this time
        write_times      "<offset>:<written>:<ms> …", newest first: stream tasks appended from this offset until this
                         time. These batches age from then on, see lua/lib/write_times.lua
        late_times       the same for other batches of idempotent producers with old timestamps. Retention ignores it
        duplicates       duplicates of idempotent producers, counted so that WAIT covers the reply to them
        delays           delayed records that were ever stored; it numbers them, see lua/lib/delayed.lua
        events           the id of the last delayed event, see lua/store_events.lua
        witnesses        how far outboxes have come with delayed records, see lua/lib/witnesses.lua
        staged <producer id> <number>   a transaction with delayed events, see lua/lib/staged_events.lua
        followed         the largest offset of a record whose unique key was taken over, see lua/lib/delayed.lua
        rid              replication id of the master that wrote last; or its tokens, see redis/service/library.py
        epoch            leader epoch; grows when the replication id is another one
        since            first offset of this epoch              bumped       when it began, until replicas have it
        cleaned          first offset that is not compacted      cleaned_written  `written` at this offset
        tombstones       how many the last compaction kept       swapped      its lease holder
        end_tombstones   a state can have that count here instead. The next compaction sets it to 0
        dirty_since      when the janitor first saw a batch that is not compacted, see lua/dirty_bytes.lua
        horizons         "<offset>:<ms> …": tombstones before this offset were compacted at this time
        erased           the offset after the last batch that an erasure has changed, see erasure/records.py
        scrubbed         `start` at the last erasure: the stream has no bytes of batches that were trimmed before
        thinned          "<offset>:<ms>": retention has deleted records up to there, see janitor/thinning.py
        resent           "<first>-<last> …": offsets of dead letters that were resent or dismissed
        dismissed        "<first>-<last> …": those of them that were dismissed
        mirrored         exists after `redbroker mirror finish`: no mirror may append any more
        stable           first offset of the oldest open transaction; missing without one
        aborted          offset of the newest marker that aborts a transaction; missing without one

        Only if the topic is tiered, so that older records are in the bucket (features/tier/):

        offsets      first ──────────── start ──────────── tiered ──────────── next
                     │ in the bucket    │ in both          │ in Redis

        first            log start offset; `start` is then the first offset in Redis
        tiered           first offset that is not in the bucket  tiered_written  `written` at this offset
        tiered_ms        when everything was last copied         copying         name of the object being written
        replaced         how many objects erasures have replaced
        first_written    `written` where the oldest object begins; missing without one
        lost             first offset of those before `first` that were not deleted. Only if objects were missing in the
                         bucket when the log was restored from it

    epochs       zset     leader epoch, scored by its first offset
    producers    hash     <producer id, 16 hex digits> -> "<epoch> <time, s> <first seq>:<last seq>:<first offset> …"
                          before <producer id>         -> "0 <time, s>", see lua/lib/producers.lua
                          before sender <id>           -> "<number> <time, s>": its last call of lua/store_events.lua
    times        zset     "<last offset, 16 digits>:<written>", scored by the largest timestamp up to there;
                          one entry per 64 batches or MiB
    janitor      hash     the lease to rewrite the log: `holder`, and its end, `until`
    compacted    stream   the log that a compaction or an erasure writes; it replaces `log` at the end
    compacted_times  zset  the same for `times`
    resending    string   the lease to resend the dead letters of a topic, in partition 0: "<end, ms> <holder>"
    tail         channel  "<next> <written>" after each append
    transactions  hash    <producer id> -> "<number> <time, s> <open or ended> <transactional id>": its last transaction
    open         zset     producer id, scored by the first offset of its open transaction
    aborted      zset     "<first offset> <producer id> <stable>", scored by the offset of the marker; `stable` is the
                          last stable offset after it
    stable       channel  "<last stable offset> <written>" after each marker
    objects      zset     names of the objects in the bucket (features/tier/objects.py), scored by their last offset
    waste        zset     names of objects to delete, scored by the time when that is due

    delayed      zset     "<id><unique key>" of records that wait for their time, scored by it, see lua/lib/delayed.lua
                          The ids of events begin with `#`. Those of transactions are in lua/lib/staged_events.lua.
                          Also the channel "0 <events>", when an event is the earliest, or a transaction stages one
    delayed_batches  hash  id, or "staged <id>" -> record batch with such a record
    unique       hash     unique key -> "<id> <offset>" of the record that has it, see the same file
    schedules    hash     in partition 0: name -> a record that is appended again and again, see shares/schedules.py;
                          also the channel of changes
    schedule_times  zset  their names, scored by the next time
    sets         hash     in partition 0: the job sets whose final jobs go there, see features/jobs/lua/lib/job_sets.lua
    set_members  zset     their members that have not ended
    set_times    zset     their ids, scored by the time when they are checked or deleted
    shares       hash     share group -> "<next> <records in flight>", see lua/lib/share_ranges.lua
    shares:<GROUP>:held  zset     "<first> <last> <attempts> <due> <owner>": ranges in flight, by the first offset
    shares:<GROUP>:due   zset     the same, by the time from which they can be acquired again
    shares:<GROUP>:cancelled  zset  offsets that no member acquires
    shares:<GROUP>:parked  zset  jobs in line for a limit, see features/jobs/lua/parked_jobs.lua; it expires
    shares:<GROUP>:free  channel  "0 <time, µs>" when records can be acquired again before their lock ends


Group: rb:{g:NAME}:…

    state        string   the group as JSON (engine/rules/); its key is `group` if NAME is a number, see below
    head         hash     what heartbeats and commits read instead:
        version          server time in µs, always growing       token        of the last write (it may be sent twice)
        type             classic, consumer or share              protocol_type    consumer, connect, …
        phase            the state: Stable, Empty, …             since        when this state began
        epoch            generation or group epoch               deadline     when the group needs its next step, or 0
        abandoned        when the last member expired instead of leaving; it applies while it equals `since`
        takeover         "<time> <delay until the next one>", see lua/presence.lua
        static:<group.instance.id>                               member id
    sessions     hash     member id -> "<session timeout, ms> <member epoch or -1> <flags> [<group.instance.id>]"
                          flags: n needs a full heartbeat, c classic protocol, - none
    beats        zset     member id, scored by the end of its session
    assignment   hash     <topic>:<partition> -> "<member id> <epoch> <client id> <host>"; empty in share groups
    offsets      hash     <topic>:<partition> -> JSON [offset, leader epoch, metadata, commit time, topic id,
                          and from a handler: done count]
    wake         channel  "<phase> <version>" when waiting requests may have a response
    offset_transactions  hash  as `transactions` of a partition
    pending_offsets  hash  for open transactions: <producer id> <partition> -> an entry as in `offsets`,
                           and <producer id> -> "<partition>\\n …", the partitions that it has there
    activity_<PART>        hash  name -> "<time> <text>", see engine/reports/activity.py; it expires
    activity_<PART>_times  zset  these names, scored by the time
    limits       hash     of a queue: its limits and their use, see features/jobs/lua/take_permits.lua; it expires


Transactional id: rb:{x:ID}:…

    transaction  hash     version     server time in µs, always growing      token   of the last write
                          value       the last transaction as JSON, see engine/rules/transaction.py


Cluster: rb:{meta}:…

    topics         hash     topic name -> JSON {id, partitions, configs, created_ms}; `delayed_events` after the first,
                            and `erased_ms` after an erasure
    deleted        hash     topic id -> JSON {name, partitions, created_ms}, until its logs are deleted
    configs        hash     dynamic broker config -> value
    group_configs  hash     <config>:<group> -> value
    groups         hash     group name -> JSON {type, protocol_type, phase}; can be out of date for a short time
    transactional_ids  hash  transactional id -> its transaction.timeout.ms
    changed_groups, changed_ids
                   zset     the names that have changed last in these two lists, see metadata/list_copy.py
    group_creators, topic_creators, transactional_id_creators
                   hash     name -> who created it: `User:NAME`, or the address of a client without a login
    streams        hash     id of a stream application -> JSON of its topology: features/streams/state/description.py
    renames        hash     old name of a group, or topic and old name -> JSON {to, …}, see groups/renames.py
    deadlines      zset     names of hashes with a field `ends` instead of an expiry, see health/expiry.py
    losses         zset     "<topic> <partition> <offset> <records, or `forgotten`>": a log was truncated to this
                            offset. "emptied": all topics were lost. Scored by the time, see health/losses.py
    versions       hash     `topics` and `workers`: the time of the last change, always growing;
                            `listed`: equals `topics` while topics exist, see lua/lib/topics_lost.lua
                            `lost_until`: some seconds after processes with tiered topics have found Redis empty
                            `workers_history`: the last changes of workers, see lua/lib/worker_history.lua
    journal        zset     the latest changes of `topics` and of configs, scored by version, see lua/lib/journal.lua
    cluster        string   cluster id
    needs          string   "<level> <version>": who can open the data, see metadata/level.py; missing: every version
    workers        hash     node id -> JSON {id, host, port, rack, listeners, settings, features, instance, started_ms}
    nodes          hash     <advertised host>:<port> -> node id, so that a worker keeps its id after a restart
    beats          zset     node id, scored by its last heartbeat
    missing        hash     <advertised host>:<port> -> the last heartbeat of a worker that was removed for it.
                            It stays until the worker returns, is replaced, or is forgotten
    absent         hash     an address in `nodes` -> when its worker was stopped; 0 if it was new, replaced or
                            forgotten; "<ms> <address>" of the missing one that it has replaced.
                            See lua/lib/worker_history.lua
    tier           hash     url      the bucket of tiered topics
                            tokens   "<ms> <token> …": time of the last change, and the newest tokens of the owner of
                                     the bucket (features/tier/owner.py), the newest one first
                            recovery time when `redbroker tier recover` ended, or "unfinished <cluster id>"
                            claimed  time when this cluster has last made itself the owner of the bucket
                            used     exists if the bucket has had a token
                            run      `run_id` of the Redis server that may replace the token
                            silent   "<ms> <token>": since when another server has seen the same token
                            failure:<node id>  JSON [time in ms, what, reason], the worker's last one with the bucket
    waste          zset     "<topic id> <name>" of deleted topics, until the bucket has no object of them; scored by the
                            time when a worker must look there
    reads          channel  requests of processes that need records from the bucket, see features/tier/relay.py
    demands        hash     node id -> "<time, ms> <JSON: what the worker needs of each quota>", while quotas are in use
    demand_totals  hash     quota -> the totals of `demands`, if many workers have some; see exchange_demands.lua
    activity_<PART>, activity_<PART>_times
                            as in a group: the reports of processes, see reports/service_reports.py; they expire
                            `declarations`, `shapes` and `senders` have the types of apps, see reports/declarations.py
                            The part `unread` counts records that were deleted unread, see lua/add_unread.lua
    outbox_marks   hash     which rows of an outbox are meant for this storage, see features/outbox/embedded_origins.py
    witnessed      zset     the ids of the topics that outboxes have sent to, see lua/witness_topic.lua
    own_rules      hash     process -> "<end, ms> <JSON {process, rules}>", see metadata/own_rules.py
    maintainer     hash     the lease to maintain without workers, see lua/elect.lua; it expires. `:<checksum>` follows
                            for other settings, and `:topic:<name>` for the senders of a compacted topic
    mirrors        hash     topic name -> a time that changes while a mirror runs, see features/mirror/heartbeats.py
    unlogged       list     JSON of each change by a command or an app, until it is in the audit log of a worker
    taken          hash     worker -> the changes that it is writing, see take_changes.lua
    replicas       hash     `recognized`: the greatest number of replicas that were seen at the same time
    replicated     hash     the masters without an append-only file that have had a replica, see lossy_masters.py
    changes        channel  "topics", "workers" or "security" when their version changes; "unlogged" when it grows


Security: rb-security:{meta}:…, in the same slot, but without a match for the pattern `rb:*`

    users          hash     <mechanism>:<user name> -> what a worker needs to check the password, see security/scram.py
    acls           hash     JSON of an ACL -> nothing, see security/acls.py
    quotas         hash     <quota>:<JSON of an entity> -> value, see security/quotas.py
    secret         string   32 random bytes in hex, the same for all workers
    versions       hash     `security`: the time of the last change, always growing
    journal        zset     which fields the latest changes have set or removed, see lua/change_security.lua
    unlogged, taken         as above, for changes of users, ACLs and quotas
    audit_security, audit_clients, audit_commands, audit_offsets, audit_denied, audit_logins, audit_allowed
                   stream   the parts of the audit log that the console shows, see audit/stored_audit.py:
                            <1 + bytes before it>-0   bytes <its memory>   line <JSON [time, count, fields]>
    audit_writers  zset     "<process> <part>", scored by the number of the last batch that it has stored


Topic names consist of `[A-Za-z0-9._-]`. Group names can contain anything but NUL. Their keys still differ: the hash tag
ends at the first `}`, and the name at the last `}:`.

Only the group `0` and partition 0 of the topic `g` have the same hash tag, `{g:0}`. So no key of a group may end like a
key of a partition. This is why `state` is called `group` for such names. The same is true for transactional ids and the
topic `x`. tests/engine/test_keys.py checks it. If such a group is stored under `state`, load_group.lua renames it.
"""

from functools import lru_cache
from itertools import count

from redbroker.base.types import TopicPartition
from redbroker.engine.slots import SLOTS, key_slot


class PartitionKeys:
    """The keys of one partition."""

    __slots__ = (
        "aborted",
        "compacted",
        "compacted_times",
        "delayed",
        "delayed_batches",
        "epochs",
        "janitor",
        "log",
        "objects",
        "open",
        "producers",
        "resending",
        "schedule_times",
        "schedules",
        "set_members",
        "set_times",
        "sets",
        "shares",
        "stable",
        "state",
        "tail",
        "times",
        "transactions",
        "unique",
        "waste",
    )

    def __init__(self, prefix: str, partition: TopicPartition) -> None:
        stem = f"{prefix}:{{{partition.topic}:{partition.partition}}}:"
        self.log = f"{stem}log".encode()
        self.state = f"{stem}state".encode()
        self.epochs = f"{stem}epochs".encode()
        self.producers = f"{stem}producers".encode()
        self.times = f"{stem}times".encode()
        self.tail = f"{stem}tail".encode()
        self.janitor = f"{stem}janitor".encode()
        self.compacted = f"{stem}compacted".encode()
        self.compacted_times = f"{stem}compacted_times".encode()
        self.resending = f"{stem}resending".encode()
        self.transactions = f"{stem}transactions".encode()
        self.open = f"{stem}open".encode()
        self.aborted = f"{stem}aborted".encode()
        self.stable = f"{stem}stable".encode()
        self.objects = f"{stem}objects".encode()
        self.waste = f"{stem}waste".encode()
        self.shares = f"{stem}shares".encode()
        self.delayed = f"{stem}delayed".encode()
        self.delayed_batches = f"{stem}delayed_batches".encode()
        self.unique = f"{stem}unique".encode()
        self.schedules = f"{stem}schedules".encode()
        self.schedule_times = f"{stem}schedule_times".encode()
        self.sets = f"{stem}sets".encode()
        self.set_members = f"{stem}set_members".encode()
        self.set_times = f"{stem}set_times".encode()

    @staticmethod
    def states(prefix: str, topic: str) -> bytes:
        """Return a template of the key `state` for a topic: `template % 3` is the key of partition 3."""
        return f"{prefix}:{{{topic}:%d}}:state".encode()

    @property
    def compaction(self) -> tuple[bytes, bytes, bytes]:
        """The keys that a compaction uses."""
        return self.janitor, self.compacted, self.compacted_times

    @property
    def transactional(self) -> tuple[bytes, bytes, bytes]:
        """The keys of transactions."""
        return self.transactions, self.open, self.aborted

    @property
    def tier(self) -> tuple[bytes, bytes]:
        """The keys that list the partition's objects in the bucket of tiered storage, and those to delete there."""
        return self.objects, self.waste

    @property
    def queue(self) -> tuple[bytes, ...]:
        """The keys of share groups, and of records that are not in the log yet."""
        delayed_keys = self.delayed, self.delayed_batches, self.unique
        return self.shares, *delayed_keys, self.schedules, self.schedule_times, *self.job_sets

    @property
    def job_sets(self) -> tuple[bytes, bytes, bytes]:
        """The keys of job sets."""
        return self.sets, self.set_members, self.set_times


class ShareKeys:
    """The keys of a share group in one partition."""

    __slots__ = ("cancelled", "due", "free", "held", "parked")

    def __init__(self, prefix: str, partition: TopicPartition, group: str) -> None:
        stem = f"{prefix}:{{{partition.topic}:{partition.partition}}}:shares:{group}:"
        self.held = f"{stem}held".encode()
        self.due = f"{stem}due".encode()
        self.free = f"{stem}free".encode()
        self.cancelled = f"{stem}cancelled".encode()
        self.parked = f"{stem}parked".encode()


class GroupKeys:
    """The keys of one group."""

    __slots__ = (
        "assignment",
        "beats",
        "done",
        "head",
        "limits",
        "offset_transactions",
        "offsets",
        "pending_offsets",
        "presence",
        "sessions",
        "state",
        "wake",
    )

    def __init__(self, prefix: str, name: str) -> None:
        stem = f"{prefix}:{{g:{name}}}:"
        state_name = "group" if name.isdecimal() else "state"  # `{g:0}:state` is a key of the topic `g`
        self.state = f"{stem}{state_name}".encode()
        self.head = f"{stem}head".encode()
        self.sessions = f"{stem}sessions".encode()
        self.beats = f"{stem}beats".encode()
        self.assignment = f"{stem}assignment".encode()
        self.offsets = f"{stem}offsets".encode()
        self.done = f"{stem}done".encode()
        self.wake = f"{stem}wake".encode()
        self.offset_transactions = f"{stem}offset_transactions".encode()
        self.pending_offsets = f"{stem}pending_offsets".encode()
        self.limits = f"{stem}limits".encode()
        self.presence = f"{stem}presence".encode()

    def activity(self, *parts: str) -> tuple[bytes, ...]:
        """Return the keys that store the given parts of a job queue's activity, as one flat tuple.

        Each part has two keys: the hash with its entries, followed by the sorted set with their times.
        """
        stem = self.head.removesuffix(b"head")
        keys = []
        for part in parts:
            keys.append(stem + f"activity_{part}".encode())
            keys.append(stem + f"activity_{part}_times".encode())
        return tuple(keys)

    @property
    def earlier_state(self) -> tuple[bytes, ...]:
        """The key with the suffix `state`, under which the group may still be stored, if it has another one now.

        It differs only if the group's name is a number. The result is a tuple with this one key, or an empty tuple, so
        that the caller can unpack it into the keys of a script.
        """
        stem, _, suffix = self.state.rpartition(b":")
        return () if suffix == b"state" else (stem + b":state",)


class TransactionKeys:
    """The key of one transactional id."""

    __slots__ = ("transaction",)

    def __init__(self, prefix: str, transactional_id: str) -> None:
        self.transaction = f"{prefix}:{{x:{transactional_id}}}:transaction".encode()


EMPTIED = "emptied"
"""The member of `MetaKeys.losses` whose score is when Redis was found to have lost all topics."""


class MetaKeys:
    """The keys of the cluster."""

    __slots__ = (
        "absent",
        "beats",
        "changed_groups",
        "changed_ids",
        "changes",
        "cluster",
        "configs",
        "deadlines",
        "deleted",
        "demand_totals",
        "demands",
        "group_configs",
        "group_creators",
        "groups",
        "journal",
        "losses",
        "maintainer",
        "mirrors",
        "missing",
        "needs",
        "nodes",
        "outbox_marks",
        "own_rules",
        "reads",
        "renames",
        "replicas",
        "replicated",
        "streams",
        "taken",
        "tier",
        "topic_creators",
        "topics",
        "transactional_id_creators",
        "transactional_ids",
        "unlogged",
        "versions",
        "waste",
        "witnessed",
        "workers",
    )

    def __init__(self, prefix: str) -> None:
        stem = f"{prefix}:{{meta}}:"
        self.groups = f"{stem}groups".encode()
        self.changed_groups = f"{stem}changed_groups".encode()
        self.changed_ids = f"{stem}changed_ids".encode()
        self.group_creators = f"{stem}group_creators".encode()
        self.topics = f"{stem}topics".encode()
        self.topic_creators = f"{stem}topic_creators".encode()
        self.configs = f"{stem}configs".encode()
        self.group_configs = f"{stem}group_configs".encode()
        self.deadlines = f"{stem}deadlines".encode()
        self.deleted = f"{stem}deleted".encode()
        self.versions = f"{stem}versions".encode()
        self.journal = f"{stem}journal".encode()
        self.unlogged = f"{stem}unlogged".encode()
        self.taken = f"{stem}taken".encode()
        self.cluster = f"{stem}cluster".encode()
        self.workers = f"{stem}workers".encode()
        self.nodes = f"{stem}nodes".encode()
        self.beats = f"{stem}beats".encode()
        self.demands = f"{stem}demands".encode()
        self.demand_totals = f"{stem}demand_totals".encode()
        self.replicas = f"{stem}replicas".encode()
        self.replicated = f"{stem}replicated".encode()
        self.changes = f"{stem}changes".encode()
        self.transactional_ids = f"{stem}transactional_ids".encode()
        self.transactional_id_creators = f"{stem}transactional_id_creators".encode()
        self.renames = f"{stem}renames".encode()
        self.streams = f"{stem}streams".encode()
        self.tier = f"{stem}tier".encode()
        self.waste = f"{stem}waste".encode()
        self.reads = f"{stem}reads".encode()
        self.losses = f"{stem}losses".encode()
        self.needs = f"{stem}needs".encode()
        self.maintainer = f"{stem}maintainer".encode()
        self.mirrors = f"{stem}mirrors".encode()
        self.missing = f"{stem}missing".encode()
        self.absent = f"{stem}absent".encode()
        self.outbox_marks = f"{stem}outbox_marks".encode()
        self.witnessed = f"{stem}witnessed".encode()
        self.own_rules = f"{stem}own_rules".encode()

    def activity(self, part: str) -> tuple[bytes, bytes]:
        """Return the keys of a part of the cluster's activity: the hash with its entries, and their times."""
        stem = self.topics.removesuffix(b"topics")
        return stem + f"activity_{part}".encode(), stem + f"activity_{part}_times".encode()


class SecurityKeys:
    """The keys of users, ACLs, quotas and the audit log."""

    __slots__ = (
        "acls",
        "audit_allowed",
        "audit_clients",
        "audit_commands",
        "audit_denied",
        "audit_logins",
        "audit_offsets",
        "audit_security",
        "audit_writers",
        "journal",
        "quotas",
        "secret",
        "taken",
        "unlogged",
        "users",
        "versions",
    )

    def __init__(self, prefix: str) -> None:
        stem = f"{prefix}-security:{{meta}}:"
        self.users = f"{stem}users".encode()
        self.acls = f"{stem}acls".encode()
        self.quotas = f"{stem}quotas".encode()
        self.secret = f"{stem}secret".encode()
        self.journal = f"{stem}journal".encode()
        self.audit_security = f"{stem}audit_security".encode()
        self.audit_clients = f"{stem}audit_clients".encode()
        self.audit_commands = f"{stem}audit_commands".encode()
        self.audit_offsets = f"{stem}audit_offsets".encode()
        self.audit_denied = f"{stem}audit_denied".encode()
        self.audit_logins = f"{stem}audit_logins".encode()
        self.audit_allowed = f"{stem}audit_allowed".encode()
        self.audit_writers = f"{stem}audit_writers".encode()
        self.unlogged = f"{stem}unlogged".encode()
        self.taken = f"{stem}taken".encode()
        self.versions = f"{stem}versions".encode()


@lru_cache(SLOTS)
def copies_key(slot: int | None = None) -> bytes:
    """Return the key of a master's copy list: the hash that names the replicas which acks=all must wait for.

    The voters write the list (`name_copies.lua`). Its key does not depend on `key_prefix`, because the list applies to
    the whole server.

    In a Redis Cluster the key must be in one of the master's slots: pass this slot as `slot`. Numbers are then tried as
    the hash tag until one maps to it.
    """
    if slot is None:
        return b"rb-copies"
    candidates = (b"rb-copies:{%d}" % tag for tag in count())
    return next(key for key in candidates if key_slot(key) == slot)
