"""`python -m workers.broker` starts a worker. Files for the container of earlier versions use it."""

import sys

from redbroker.cli import main

if __name__ == "__main__":
    main(["worker", *sys.argv[1:]])
