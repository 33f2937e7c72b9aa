"""The settings of a process, the rules of the cluster, and Kafka's configs."""
