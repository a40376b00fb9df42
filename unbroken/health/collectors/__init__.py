"""Live readings of this node.

A collector returns a `Sample`, or raises OSError or ValueError with the reason.
"""
