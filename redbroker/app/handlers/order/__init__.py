"""Decides which record may start next, so that the records of a key stay in order.

executor.py            runs the calls of a subscription concurrently
partition_work.py      the calls of one partition, and what the end of a call means for its records
backlog.py             the records of one partition that are read and not done
waiting_keys.py        the next record, if keys wait behind their failed records
waiting_partition.py   the next record, if the whole partition waits
record_loader.py       reads a record again that has waited without its value
key_guard.py           keeps a retry apart from the other records of its key
"""
