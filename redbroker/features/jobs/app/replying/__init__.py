"""The side of requests that replies. `../asking` has the other one, and docs/internals/jobs.md draws both.

replier.py          takes requests for the free slots of its queue, and runs each in a task
request_calls.py    calls the function for one request, and returns the reply
reply_sender.py     sends the replies in batches
logged_requests.py  replies to requests that are stored as jobs
"""
