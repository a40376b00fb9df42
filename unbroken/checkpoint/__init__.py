"""Write, read and maintain checkpoints: `Store`, `open`, import, export and the certificate.

A checkpoint's bytes are cut into *chunks*, which are stored in files called *packs*. Each node's
*manifest* lists its pieces and their chunks. A *box* is a rectangular part of a tensor. *Logical*
pieces are the state that the ranks share, such as weights, as opposed to the state of one rank.

`Store`, DCP (torch.distributed.checkpoint) and the agent share one path for a save. Start at
`checkpoint/protocol.py`.

1. Each node reports the boxes that it holds. `Committer.plan` assigns each box to one holder.
2. `NodeWriter.write` stores the node's chunks and manifest, and returns a receipt with 32 bytes per
   MiB of sharded data. Threads hash the shards in place (`store/packs/layout.py`) and write several
   packs at once (`parallel_packs.py`).
3. `Committer.commit` joins the receipts into the index and the state root, and writes the log
   entry. A single node needs no index.
4. Retention withdraws old checkpoints. The agent then reports the commit, and deletes their files
   in the background (`agent/remover.py`).

`core/tensors/ownership.py` describes shards, in memory and in storage, and assigns the leaves that
each holder hashes. `StoredState` reads any format, and fetches only the manifests that hold the
requested boxes.
"""
