"""What a program declares before its app starts: topics, handlers, queues, streams and hooks."""
