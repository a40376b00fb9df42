"""The agent's side of a rescue: after a failure, take a snapshot of the last boundary from the
ranks that are still alive.

Start at `node_rescue.py`. The ranks' side is `training/rescue`.
"""
