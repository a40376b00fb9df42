"""Check from a run's commit log and journals that its restarts did not change the training.

Start at `certify.py`, which implements `unbroken certify`. It judges what `history.py` reads from
the journals. `divergence.py` serves `unbroken diff`, and `replay.py` `unbroken materialize`. Does
not import torch.
"""
