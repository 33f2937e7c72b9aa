"""The job queue: a topic whose records are jobs, and a share group whose members are workers.

queue.send ──► the topic ──► runner.py ──► locked_partition.py: locks, renews and acknowledges jobs
                                  └──► job_processor.py ──► the worker's function
                                                   └── it fails ──► again after a pause, or a dead letter
"""
