"""Programs that send one job after another: `python -m bench.senders.with_celery URL`.

Each line of their input asks for a turn, such as `plain 200` or `result 200`. They reply with one line, and end with
their input. So with `plain 1`, each is a script that sends one job and ends. That is why they are not in `clients`,
whose imports would count as theirs.
"""

import sys
import time
from collections.abc import Callable


def serve(**send_by_kind: Callable[[int], object]) -> None:
    """Take the turns that the input asks for, with synchronous functions."""
    for line in sys.stdin:
        kind, count = line.split()
        send = send_by_kind[kind]
        times_s = []
        for number in range(int(count)):
            began_s = time.perf_counter()
            send(number)
            times_s.append(time.perf_counter() - began_s)
        print_turn(times_s)


def print_turn(times_s: list[float]) -> None:
    """Print the sends per second, their median time in milliseconds, and the peak memory of this process in MB."""
    rate = len(times_s) / sum(times_s)
    p50_ms = sorted(times_s)[len(times_s) // 2] * 1e3
    with open("/proc/self/status") as status:  # `getrusage` would include the memory of the parent
        peak_kib = next(int(line.split()[1]) for line in status if line.startswith("VmHWM:"))
    print(rate, p50_ms, peak_kib * 1024 / 1e6, flush=True)
