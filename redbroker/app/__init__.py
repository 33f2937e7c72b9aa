"""The app: handlers, jobs and streams on top of producer and consumer. app.py has what users call."""
