"""Health monitoring of a launched job.

Each launcher has a `supervisor`, which runs a `monitor` in a separate process. The monitor of node
0 also runs the `reviewer`, which compares the nodes and raises alerts. The `drainer` passes drain
requests to the leader. Nothing in training waits for any of them (I17).

A *drain* moves a running job off a node without losing a step, as after `unbroken drain`, a
preemption notice or a hardware fault:

1. The leader plans the round without that node (`cluster/leader/resizing.py`). Every node of that
   round starts a hot standby for each worker, while training continues.
2. When they are ready, or the time is up, all workers commit their step and exit.
   `worker/restarting.py` keeps that exit short.
3. The next round starts like a recovery. The drained launcher releases its agent, which exits.
"""
