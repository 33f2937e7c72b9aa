"""One call of a handler, and what becomes of its records: done, a retry, or a dead letter.

processor.py         handles one record
batch_processor.py   handles a batch
batch_parts.py       finds the records for which a batch handler raises
batch_results.py     what a batch handler sends with `exactly_once`
result_sender.py     sends what a handler returns to the topic `to`
record_outages.py    which failure is an outage, and which records wait for its end
"""
