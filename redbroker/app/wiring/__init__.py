"""Puts the core and the features together, for the SDK and the app. `cli/wiring.py` adds what only a worker needs.

The core (`engine/`, `client/`, `admin/`, `broker/`) imports no feature. It declares what it needs, and gets that from
here. Each feature is imported in the function that first needs it, so that a service loads only what it uses.

    engine.py                          what the engine needs of jobs, tiered storage and voters
    admin_extensions.py                what admin needs of all features, also for the commands and the console
    connection.py, producer.py,        the clients that users import: those of the core, with all features
    consumer.py, admin.py
    schemas.py, jobs.py                what the lower folders of the app need of these features
"""
