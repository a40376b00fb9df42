"""When a rank takes a snapshot, and how it gets into a slot.

`decision.py` chooses what a boundary does, from the two schedules and the ranks' flags.
`snapshotter.py` owns the snapshots and their outcomes, and `slot_pool.py` the slots. To *stage* a
piece is to copy it into a slot, and a *fingerprint* is the hash by which replicas compare it.

1. Rank 0 chooses the boundary of a checkpoint one step ahead. A memory snapshot is taken when no
   rank's flags defer it (`memory_schedule.py`). Each rank hashes its pieces, copies its share into
   a free slot and marks it ready. A memory snapshot ends here. Where it can, it does so behind the
   next step, from the step record (`training/snapshots/trailing.py`).
2. The agent compares replicas. In one pass over each block, it then verifies the checksum, scans
   for NaN and hashes it.
3. It writes new chunks, the manifest, the journal and finally the log entry, in that order
   (docs/format.md#order-of-writes-and-deletes).

The agent exits 2 s after its last worker or launcher, once everything is durable. A launcher waits
for that exit, because its container ends with it. As process 1 it first forks, and the parent only
reaps and passes on signals (`core/host/first_process.py`).

Each rank also reduces its hashes to one number, which travels with the next step. The numbers
cancel if the replicas agree. Otherwise `training/integrity` names the rank and rolls back
(docs/failures.md#silent-data-corruption).
"""
