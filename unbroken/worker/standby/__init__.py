"""A hot standby's own side: where it waits, and how it becomes a worker.

A hot standby runs the script's set-up while the job still trains, so that a restart need not wait
for it. `job_files/side_effects.py` and `native_writes` keep it from the job's files. A *group* has
one standby for each rank of a future round.

1. `cluster/leader/standby_groups.py` plans a group for a planned change of nodes, or for each
   likely next round, and `cluster/launcher/standbys.py` starts each node's part.
2. Each standby runs the script until a hook in `worker/standby` or `job_files/side_effects.py`
   holds it. `worker/standby/tracer.py` holds the system calls that no hook sees.
3. When the workers have stopped, the launchers report which groups are whole. If one has the next
   round's nodes and devices, the leader starts the round at that group's store.
"""
