"""The storage in Redis. No other package imports a Redis library. A command takes this way:

    storage.py          finds the master of the key's hash slot, and handles errors
    pipeline.py         one per master: reconnects, sends commands again, enforces timeouts
    acked_pipeline.py   the same for acks=all, with WAIT
    connection.py       one socket: sends the commands of an event loop iteration together, and assigns the replies
    resp.py             encodes them

`retry_queue.py` keeps commands in order while a slot moves. `notifications.py` receives notifications of new records.
`discovery.py` finds the masters; `replicas.py` and the modules named after it count their replicas. `embedded.py`
starts a server.
"""
