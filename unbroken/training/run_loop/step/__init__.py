"""One training step as a transaction: gradients are reduced in unit order, and the update is
applied by all ranks or by none.

Start at `update.py`, then `reduce.py`. In this package a *node* is a node of the binary tree over
units (`core/order/tree.py`), and not a machine. It stands for the partial sum of the units below
it. A *shift* is a power of two that is kept apart from such a sum (`partial.py`). A *hop* is one
all-to-all among a group of ranks (`shares.py`).
"""
