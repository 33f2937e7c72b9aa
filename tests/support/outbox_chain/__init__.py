"""A referee for the outbox and the inbox: three services in a chain, each with its own database, under faults.

shop       writers store orders and add them to the outbox. Separate processes are its relays
billing    stores an invoice for each order behind its inbox, and announces it through its outbox
mailing    stores a mail for each invoice behind its inbox

`plans` draws what happens, `process` is the users' code, `run` starts the processes, and `checker` judges the tables.
"""
