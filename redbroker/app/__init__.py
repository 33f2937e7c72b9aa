"""The app: topics and handlers on top of producer and consumer. Each folder imports only those below it.

commands/, loading.py   the commands of a service, such as `redbroker run`, and how they find its app
app.py                  `RedBroker`: what users call
testing/                `app.test()`
hosting/                one run of an app: start, stop, signals, forks, probes, metrics
declarations/           what a program has declared: typed topics, handlers, hooks, and the list of all
handlers/               the runner of a subscription: reads, calls the handler, retries, commits
calls/                  what all runners share: the supervisor, and the chain around the user's functions
values/                 the types of topics: their encodings and checks, and several types in one topic
sending/                how records reach the producer: from handlers, threads and other event loops
topics/                 creates topics, and connects their schemas
config.py, retries.py   the settings, and `Retry`
noted_failures.py       the failed attempts during `app.test()`, and which of them the test has seen
wiring/                 puts the core and the features together

Queues, streams, the outbox and schemas are in `redbroker.features`, and are imported only by an app that declares them.
`declarations/features.py` has the interface through which the first two run.
"""
