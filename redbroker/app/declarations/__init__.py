"""What a program declares before its app starts: topics, handlers and hooks. features.py is for all else."""
