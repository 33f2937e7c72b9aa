"""What all processes know of the cluster: its topics, configs, workers and users."""
