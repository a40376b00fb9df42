"""The launcher that decides for the whole job, and the others' connection to it.

Every launcher publishes a `NodeState`. The leader turns these into one `JobState`, which says who
has ranks and whether the workers start, run or stop. The other launchers are its *followers*. The
nodes that have ranks are the *members*, and a *part* is a node or one of its devices.

Start reading at `membership.py`.

For a failure that repeats, start at `restart_policy.py` and `isolation.py` in `core/restarts`,
which are pure. The manual (docs/failures.md#broken-hardware) has the rules.

1. `cluster/leader/blame.py` finds the root cause among the nodes' reports, and the part that it
   points to (its *place*). If it points to none, `node_tests.py` has the nodes tested in pairs.
2. `placement.py` describes where the ranks could run instead. `decide` returns a move, a pause, the
   permission to skip a step, or the end.
3. The moves are part of the `JobState`, so they outlive a leader. Each launcher derives its list of
   devices from them.
4. The job's `reporter` posts the wait and the excluded parts in the run folder
   (`reporting/board.py`), where all views read them.

A node that is only silent has not failed yet. `silent_nodes.py` decides how long the job waits for
it, and `beacons.py` whether it is alive.

`slow_parts.py` moves ranks off a slow part, by the speeds that `training/pace.py` measures.

In `cluster/launcher`, `lost_paths.py` turns the errors of a lost mount into an outage, and
`shortages.py` has the agent give memory back. `agent/disk_space.py` decides when checkpoints make
room.

The leader holds a *lease* in shared storage, which another launcher takes if the leader is lost.
The lease only provides liveness. Safety comes from the put-if-absent commit log. Launchers keep
their own membership on a `TCPStore`, because TorchElastic's rendezvous reorders nodes and dies with
its host. One of them is the leader (docs/clusters.md#the-leader), and need not be on the
coordinator's node. `cluster/leader/election.py` chooses it and `cluster/leader/membership.py` makes
its decisions, with `admission.py`, `seating.py`, `resizing.py` and `node_tests.py`. None of them
reads a clock, so tests run them on a virtual one. `cluster/leader/mailbox.py` has the store's keys,
and `signatures.py` keeps strangers' values out. In a large job, a launcher reads only its own entry
there, and a few *deputies* read all members.
"""
