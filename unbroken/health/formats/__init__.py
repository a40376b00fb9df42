"""Parsers for the output of hardware tools.

Each turns text into a `Sample` or raises ValueError.
"""
