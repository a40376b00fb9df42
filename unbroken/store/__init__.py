"""Durable storage: packs, manifests, the commit log, journals, leases, garbage collection and
verification.

Decisions that span several modules:

- A node stores the boxes that it holds: Bytes cross nodes only to hash leaves that span them: under
  1.5 % for a 70B model sharded by rows over 128 nodes, computed from shapes. DCP shards are also
  split by columns, so resharding reads little extra.
- List for leftovers once per generation, and every 100 checkpoints: Only an interrupted writer
  leaves files that no log entry names.
- Compaction and quantisation commit the step again: One log entry switches atomically. Readers
  reread the log if a file vanishes.
- Hide quantised commits by default: No caller can mistake one for the saved state.
- Recompute steps on a branch: The run's journal keeps one writer and one record per step.
"""
