"""The storage in Redis. No other package imports a Redis library. A command takes this way:

    storage.py          encodes it, and looks up the route of the key's hash slot
    routing/            keeps these routes up to date, and handles error replies
    pipeline.py         one per master: reconnects, sends commands again, enforces timeouts
    acked_pipeline.py   the same for acks=all, with WAIT
    connection.py       one socket: sends the commands of an event loop iteration together, and assigns the replies
    resp.py             encodes them

`notifications.py` receives notifications of new records. `discovery.py` finds the masters, and `queries.py` asks a
single server over a new connection. `replicas.py` and the modules named after it count the replicas. `embedded.py`
starts a server, with a program that `server_programs.py` finds.
"""
