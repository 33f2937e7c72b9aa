"""What the runners share: a supervisor for their tasks, and the chain around the user's functions (chain.py)."""
