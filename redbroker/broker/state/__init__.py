"""What a worker keeps in its memory between requests."""
