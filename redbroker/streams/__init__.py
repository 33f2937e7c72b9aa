"""Stream processing, as in Kafka Streams, with its state in Redis.

    stream.py, table.py ──► topology.py     what the app declares: a graph of operations (nodes.py)
    layout/                                 copies, so that no task waits for itself
    tasks/                                  one partition of it at work: inputs.py ──► operators/ ──► outputs/
    stores/                                 its state, which any process can read (query.py)
    values/                                 keys and values as stores and internal topics have them

`redbroker/app/streams/runner.py` assigns the tasks to processes.
"""

from redbroker.base.earlier_names import keep_import_paths

keep_import_paths(__path__)
