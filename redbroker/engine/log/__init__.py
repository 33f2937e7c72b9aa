"""The log of a partition. Begin with log.py, which has the calls.

appends.py                      collects batches, and runs `append.lua`
reading.py, time_search.py      read by offset; find records by time
fetches.py, following.py        wait for new records: in the SDK, and in a worker
watermark.py                    up to where enough copies have the records
partition.py, partitions.py     what a process knows of each partition
loss_watch.py, lost_writes.py   notice that Redis has lost records: any, and those of this process
"""
