"""Store a run's checkpoints durably, in a folder or a bucket. Start reading at `repository.py`.

To save step 100, each node cuts its tensors into chunks, writes the new chunks into packs, and
lists all of them in a manifest. One process then adds a commit to the log. Only that entry makes
the checkpoint visible, so a kill at any point leaves the earlier checkpoints usable. Terms:

    tier        The storage at one location: a folder or a bucket. Its files are *objects*.
    chunk       Up to a few MiB of the pieces' bytes. Checkpoints share the chunks that are equal.
    leaf        1 MiB of a piece or a chunk. A digest is computed from the hashes of the leaves.
    delta       A chunk that is stored as its difference from an earlier chunk, its *base*.
    pack        A file of chunks.
    manifest    A file that lists one node's pieces, and the chunks that hold them.
    share       What one node writes of a checkpoint: a manifest and its new packs.
    logical     Of a piece: it belongs to the whole job, like a weight, and not to one rank.
    box         A rectangular region of a tensor. A *shard* is a box that is stored as a piece.
    visible     Of a commit: not *withdrawn* by retention, not *condemned* as damaged, and not
                abandoned by a resume from an earlier step.

Decisions that span several modules:

- A node stores the boxes that it holds. Bytes cross nodes only to hash leaves that span them: under
  1.5 % for a 70B model sharded by rows over 128 nodes, computed from shapes. DCP shards are also
  split by columns, so resharding reads little extra.
- The folder is listed for leftovers only once per generation, and every 100 checkpoints, because
  only an interrupted writer leaves files that no log entry names.
- Compaction and quantisation commit the step again, so that one log entry switches atomically.
  Readers reread the log if a file vanishes.
- Quantised commits are hidden by default, so that no caller mistakes one for the saved state.
- Steps are recomputed on a branch, so the run's journal keeps one writer and one record per step.
"""
