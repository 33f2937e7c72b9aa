"""Dead letters and waiting retries: finds them, and sends letters again."""
