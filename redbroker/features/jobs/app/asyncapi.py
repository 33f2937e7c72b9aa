"""Describes a queue in the AsyncAPI document of its app."""

from typing import TYPE_CHECKING, Any

from redbroker.app.declarations.asyncapi import JSON, Document
from redbroker.app.values.json_schemas import written_schema

if TYPE_CHECKING:
    from redbroker.features.jobs.app.queue import Queue


def add_queue(document: Document, queue: Queue[Any]) -> None:
    """Add the messages and operations of a queue. Job functions replace the message of the topic's type."""
    targets = queue.workers[0].targets if queue.workers else {}
    for topic in queue.options.topics:
        document.channels[topic]["description"] = f"Jobs of the queue {queue.name}. One worker gets each job."
        if any(target.signature for target in targets.values()):
            del document.channels[topic]["messages"]
        for name, target in targets.items():
            if target.signature is not None:
                schema = written_schema(target.signature._adapter)
                schema["properties"]["function"]["const"] = name
                payload = document.add_schema(f"{topic}.{name}", schema)
                document.add_message(topic, name, name, contentType=JSON, payload=payload)
            # A worker that takes all jobs of the queue has no name. `Any` selects all messages.
            document.add_receive(topic, queue.name, name or Any, target.function)
    if targets:
        document.add_sends(queue.options.dlq)
    if queue.schedules:
        document.add_sends(queue.name)
