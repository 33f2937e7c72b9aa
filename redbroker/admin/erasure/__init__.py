"""`topic erase`: removes the records of one key from a topic, with their copies.

request.py     what a command or `Admin` asks, and the result. It is the same over Redis and through the Kafka port
erasing.py     the preview, and the steps in their order. It runs on an engine, as the others do
places.py      the topics that can have copies of the records
readers.py     the groups that have not handled the records, and what they have reported about them
unreached.py   the copies that an erasure cannot reach

`engine/erasure/` changes a partition, and `app/handlers/erasures.py` lets running handlers follow.
"""
