"""Keeps paused servers paused in a run in the background.

When the shell that has started a run ends, its process group becomes an orphan. If a member is paused at that moment,
the kernel sends SIGHUP and SIGCONT to all of them. A group is no orphan while a member has its parent in another group
of the session. Servers stay in the group, so that a signal to it still ends them.
"""

import os
import subprocess
import sys


def no_orphan() -> subprocess.Popen[bytes]:
    """Start such a member and its parent. They end after the `with` block, or with this process."""
    parent = f"import subprocess; subprocess.run('cat', process_group={os.getpgrp()})"
    return subprocess.Popen([sys.executable, "-Sc", parent], stdin=-1, stdout=-1, process_group=0)
