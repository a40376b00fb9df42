"""One training step as a transaction: gradients are reduced in unit order, and the update is
applied by all ranks or by none.
"""
