"""All that unbroken changes in other libraries, inside a user's process.

    table.py    one row for each patch and hook: its targets, purpose and phases
    patch.py    `Patch`, which applies a row and undoes it
    phase.py    the phases of a process

This package imports nothing else of unbroken, so every other package can use it.
"""
