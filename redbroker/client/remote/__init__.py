"""The client of the Kafka port: of workers, or of Apache Kafka. Commands and the SDK with `kafka://` use it.

engine.py        what the SDK needs of an engine, from the parts below
topics.py  log.py  appends.py  fetches.py  groups.py  offsets.py  transactions.py
leaders.py       requests about partitions
remedies.py      what each error code asks of the client
brokers.py       finds the broker and the connection for a request
connection.py    a connection that is opened again: target.py, login.py
channel.py       requests and responses on one socket
"""
