"""The outbox and the inbox in an engine of SQLAlchemy. Only these modules of the outbox import SQLAlchemy.

database.py, async_database.py                 `Database`. Only the second imports the async part, which needs greenlet
connection.py                                  `SqlConnection`: one statement
connector.py, pool_priority.py                 `Connector`: takes connections from the pool for our own statements
kept_connection.py                             keeps one for a moment if the engine has no pool
user_transactions.py, session_connections.py   find and check the connection of a session that the user has passed
uncommitted.py                                 raises if its events have missed the commit
writes.py                                      follows what transactions write; refuses writes beside a handler
open_transaction.py, session_turns.py          the transaction of a handler with `inbox=`
tables.py                                      the tables, in a `MetaData`
internals.py                                   all uses of private names
"""
