"""The referee of permissions on queues. `tests/system/test_drawn_permissions.py` runs it.

grants.py     draws the permissions of a user, and writes them as ACLs
scene.py      what two teams have stored
stage.py      a worker and a console on a copy of that, in memory and in virtual time
actions.py    what an action is, and the permissions that the manual names
              sdk.py, commands.py and requests.py list the actions
contents.py   all that Redis holds, and its changes
effects.py    which permissions each change needs
"""
