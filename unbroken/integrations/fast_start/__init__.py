"""Skip the reads and transfers of weights that a restore would overwrite.

These patches only save time.
"""
