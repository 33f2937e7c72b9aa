"""The service of docs/guides/production.md, once for each way to use PostgreSQL.

The module of each library reads the variables DATABASE_URL and REDBROKER_STORAGE_URL, and has these names:

    app                  bills each order, with an inbox and an outbox
    bill_without_broker  runs only the three inserts of the handler, for one order after another
    web                  an ASGI or WSGI app that stores an order, with `outbox.add` or a plain insert

`with_batches` reads the same variables, and has handlers with `batch=`.
"""
