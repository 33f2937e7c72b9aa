"""Runs the handlers of subscriptions.

consumer ──► runner.py ──► keyed_executor.py ──► processor.py ──► calls/chain.py ──► the user's function
                 │                                    └── it fails ──► retries.py
                 └── every 0.2 s ──► commits.py ──► consumer

`key_guard.py` keeps a retry apart from the records of its key. `ordered_executor.py` retries without retry topics.
"""
