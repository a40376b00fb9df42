"""The node agent: holds memory snapshots, persists them and detects hangs.

It outlives the workers and does not import torch.

Each node has a launcher and an agent. The agent of rank 0 is the *coordinator*. It holds the
*lease* (the right to write the run folder), chooses the restore step and writes the log. A node's
*part* of a snapshot consists of the snapshots of its ranks. In each step, an agent sends only its
step records and its part, each to one other node. The part that arrives there is a *peer copy*. A
checkpoint takes two rounds, which start at `agent/persist.py`:

1. Each node reports the shards that it holds and digests of its replicas. The coordinator compares
   them, and divides the replicated pieces among the nodes. What a node must write is its *share*.
2. Each node writes its share and returns a receipt, with 32 bytes per MiB of its shards. The
   coordinator commits the receipts.

No message lists all ranks, and the coordinator's work per message does not grow with the job:

- `outbox.py`: A follower relays its workers' snapshots, votes and exits in one message.
- `inventories.py`: The coordinator indexes what the followers hold, and acts once per batch of
  messages.
- `directory.py`: A node learns only of two nodes for each distinct set of shards, and of the nodes
  that store shards of the same tensors.
- `repeats.py`: A long field, such as the list of parts, crosses a connection again only when it has
  changed.

Agents read each other's slots through `snapshot/transfer.py`: to hash the data that straddles
nodes, to keep peer copies (docs/clusters.md#peer-copies) and to restore. If a node is lost before
its share is durable, the node with its copy writes that share.

In a restore, the ranks ask their agent for the pieces of other nodes (`fetch_service.py`), and map
the memory into which it has fetched each one once (`fetched.py`). A new node's agent begins during
the workers' set-up (`early_fetch.py`), with the holders that `holders.py` names.

Some things change with the size of the job, so that the load on the leader, the coordinator and the
shared folder stays bounded. docs/architecture.md#large-jobs lists them.

The messages of a checkpoint stay small if the job has few distinct shardings, as with DDP, HSDP and
pipelines. If each node holds a shard of every tensor, as with FSDP2 over all nodes, each also gets
the list of all others at the first checkpoint and after a restart.
"""
