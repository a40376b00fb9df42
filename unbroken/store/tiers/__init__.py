"""Storage backends for named objects.

All implement `core.ports.Tier` and pass one contract suite.
"""
