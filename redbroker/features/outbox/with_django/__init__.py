"""The outbox and the inbox in a database of Django. Only these modules of the outbox import Django.

database.py           `Database`: the transactions of the user's code
connection.py         `SqlConnection`: one statement
connector.py          `Connector`: connects the threads that run our own statements
open_transaction.py   the transaction of a handler with `inbox=`
tables.py             the tables, as models
"""
