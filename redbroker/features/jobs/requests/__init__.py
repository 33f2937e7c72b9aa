"""The requests about queues on the Kafka port.

call_queues.py, change_queue.py, lock_jobs.py, wait_for_requests.py and wait_for_result.py each have the handler of one
API of `../apis.py`. The others have their permissions, and the calls of CallQueues with their arguments.
"""
