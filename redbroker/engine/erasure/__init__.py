"""Erasure: removes the records of one key from a partition in Redis. All other offsets stay.

selection.py      which records go, and what is left of a batch without them
delayed.py        finds and erases the records that wait for their time
records.py        finds and erases the records in the log
confirmation.py   waits for the replicas, and repeats what a failover has undone
"""
