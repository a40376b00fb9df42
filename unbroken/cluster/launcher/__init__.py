"""One node's launcher: it watches its workers, and starts and stops them.

Start reading at `loop.py`.
"""
