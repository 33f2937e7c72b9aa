"""The quorum: voters, and the leader among them that selects the master of each shard.

__main__.py      the process of a voter
voter_server.py  voter_port.py  voter_file.py        its commands, its port, and its promises on disk
keeper.py  shard_keeper.py  observer.py  orders.py   the elected leader watches the servers, and gives them orders
changes.py       how `redbroker cluster` changes the state: see creation.py, adoption.py and the other *_changes.py
overview.py  health.py  metrics.py                   what operators see
redis/           how other processes find the masters, and wait for the in-sync copies
rules/           what needs no I/O
lua/             writes the list of in-sync copies on a master
"""

from pathlib import Path

LUA = Path(__file__).with_name("lua")
"""The folder of this feature's scripts, for `script(name, LUA)`."""
