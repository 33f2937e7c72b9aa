"""The parts of `RedisStorage` that decide where a command goes, and what happens if it is rejected.

    router.py         what pipelines call: opens their connections, and handles error replies
    masters.py        reads the topology, and keeps one `Node` for each master
    topology_check.py notices over open connections that the topology must be read again
    new_replicas.py   asks a master whether its new replicas have their first copy
    shard_members.py  which replicas of a Redis Cluster count for each master
    route_table.py    the pipeline for each hash slot
    retry_queue.py    keeps the commands of a slot in order while some are sent again
    node.py           the two pipelines to one master
    script_cache.py   the scripts that were called, and the encoded beginnings of their calls
    epochs.py         confirms a new leader epoch when replicas have it
    master_failures.py  finds out whether a new leader epoch comes from a failure, or from a move of slots
    presence.py       keeps the members of groups subscribed at the masters of their slots

None of them is called for a command that succeeds: the storage only looks up its prefix and its route here.
"""
