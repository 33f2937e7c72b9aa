"""Decides which record may start next, so that the records of a key stay in order.

executor.py            runs the calls of a subscription concurrently
partition_work.py      the calls of one partition, and what the end of a call means for its records
item.py                a record that is read and not done
backlog.py             the records of one partition that have not started, in the order of their keys
progress.py            which records of one partition are done
waiting_keys.py        the next record, if keys wait behind their failed records
waiting_batches.py     the next records for a batch handler, after failures
suspects.py            the keys among these that may have met an outage
waiting_partition.py   the next record, if the whole partition waits
waits.py               why a record waits, and the rounds in which it is tried again
record_loader.py       reads a record again that has waited without its value
key_guard.py           keeps a retry apart from the other records of its key
"""
