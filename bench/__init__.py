"""Benchmarks that compare RedBroker with other brokers and libraries, in the same run.

`python -m bench` (or `make bench`) runs all of them. docs/internals/benchmarks.md explains the results.
A benchmark is here because the manual has its figure.

    measures.py      the measures: names, units, targets
    servers.py       starts and stops servers, each on a free port
    contenders.py    what is compared; kafka.py, libraries.py and distance.py have more
    delay.py         the proxy that puts 1 ms between two processes
    clients/         load generators: each runs in its own process and prints a JSON object
    senders/         programs that send one job after another, in turns
    workloads/       run clients with a new contender
    growth/          the workloads of the table of growth
    harness.py       runs all workloads in rounds, and computes the statistics
    report.py        writes the table on the terminal and the JSON file; page.py writes docs/internals/benchmarks.md
    headlines.py     the ten figures with which that page opens
    fleet_tables.py  the tables about services in docs/internals/large-clusters.md
    scale/           simulates the large clusters of docs/internals/large-clusters.md

The benchmarks are not installed with the package. Of RedBroker, they import only what they measure.
"""
