"""The agent's side of a rescue: after a failure, take a snapshot of the last boundary from the
ranks that are still alive.

Start at `node_rescue.py`. The ranks' side is `training/rescue`.

1. At each boundary, a rank writes its step record into a memory file of the agent, which forwards
   it to a node with replicas, its *guardian*.
2. A failure starts the rescue on each node. The newest record names the step.
3. A thread in each live rank holds the optimizer back, checks that nothing has been written since
   that boundary, and hashes the large state.
4. The agent gives each absent rank to a replica. If the node has none, or is lost, its guardian
   does that.
5. Each thread joins a record with its large state, and writes the slot that the record's rank would
   have written. The restart is the usual one.
6. The agent journals the live ranks' first results of the interrupted step. The restart is compared
   with them (`agent/first_attempt.py`).
"""
