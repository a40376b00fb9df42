"""One node's worker processes, and the standbys that become workers.

Start reading at `WorkerPool` in `workers.py`, which the launcher's loop drives. `command.py` adapts
it to an attached command, in the terms that `attached/state.py` defines.
"""
