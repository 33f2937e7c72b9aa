"""The process of the console: how a worker starts it, and passes requests to it."""
