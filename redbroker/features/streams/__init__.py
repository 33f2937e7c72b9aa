"""Stream processing, as in Kafka Streams, with its state in Redis.

    app/       streams in an app: their declaration, their part in its start, and their runner
    admin/     what operators ask about stream applications, and their reset
    declare/   what users declare: streams and tables, which make a graph of operations
    run/       what runs a plan: tasks, their operators, and their outputs
    advice/    advisers, which say why results may not be what the user expects
    plan/      what is computed from the graph and the stored layout, before an app runs
    state/     what Redis keeps: stores, the stream time, and the description of the app
    storage/   the calls to Redis: the owner, the state and the outputs of each task

`app/runner.py` assigns the tasks to processes. docs/internals/streams.md has a worked example.
"""

from pathlib import Path

LUA = Path(__file__).with_name("lua")
"""The folder of this feature's scripts, for `script(name, LUA)`."""
