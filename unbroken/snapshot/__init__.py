"""Memory snapshots: their slots, how they are verified, and how they travel between nodes.

A rank copies its state into a slot (`capture`, `slots.py`), which the node's agent owns
(`slot_table.py`). After a restart, `reader.py` gets the state back from that slot, from another
node (`transfer.py`) or from storage. Only `capture` imports torch.

These terms are used throughout:

- A *logical* piece belongs to the whole job, as a weight does. Any other piece is a rank's *own*,
  as its random state is. Ranks that hold the same logical piece are its *replicas*.
- A *box* is a rectangular region of a tensor, such as one shard.
- A *part* of a snapshot is what the ranks of one node have saved.
- To *stage* a piece is to copy it into a slot. Replicas on one node divide that work.
- A *checksum* verifies stored bytes. A *fingerprint* compares a tensor between ranks or steps, and
  can be computed on an accelerator.
- A *frozen* tensor is a large one that training does not change. It is staged only once.
"""
