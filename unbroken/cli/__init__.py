"""The command line.

Each command is a thin view over the records of `unbroken.open()`, printed as text or with `--json`.
"""
