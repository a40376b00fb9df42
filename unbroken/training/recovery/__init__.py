"""The worker's side of a restore: meet the node's agent, get a plan, and read the state."""
