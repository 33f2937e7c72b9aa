"""The SDK: producers and consumers that use Redis directly, or a Kafka port with `kafka://`.

    consumer/        reads records, alone or in a group
    producer/        sends records, also in transactions
    connection.py    opens the engine that clients share; `config.py` reads their settings
    blocking_client.py  runs a client in a thread, for `redbroker.blocking`
    serializers.py   encodes and decodes keys and values, with `values/`
    remote/          the engine for `kafka://`

They share topics, groups and offsets with Kafka clients that connect to workers. Import public names from `redbroker`:
the modules of this package may change.
"""
