"""Pure functions that assign samples and random streams to units and fix the order of summation.

Uses only NumPy.
"""
