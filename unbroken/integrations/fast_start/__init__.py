"""Under ZeRO 3, skip the reads and transfers of weights that a restore would overwrite.

These patches only save time.
"""
