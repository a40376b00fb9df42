"""Health monitoring of a launched job.

Each launcher has a `supervisor`, which runs a `monitor` in a separate process. The monitor of node
0 also runs the `reviewer`, which compares the nodes and raises alerts. The `drainer` passes drain
requests to the leader. Nothing in training waits for any of them (I17).
"""
