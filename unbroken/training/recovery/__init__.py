"""The worker's side of a restore: meet the node's agent, get a plan, and read the state.

`nodes.py` gets the plan, which names the step to restore. `rank_reader.py` then reads that step. A
*box* is the block of a sharded tensor that a rank holds. A *logical* piece belongs to the job as a
whole, like a weight, and any other piece to one rank, like the state of its random generators.
"""
