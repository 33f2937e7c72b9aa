"""Declares and runs the streams of an app. `redbroker.streams` has their operators and tasks."""
