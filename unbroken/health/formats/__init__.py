"""Parsers for the output of hardware tools.

Each turns text into a `Sample` or raises ValueError. The `collectors` call some of them on live
output, and `detect.py` chooses among them for the saved files of `unbroken health --from`.
"""
