"""The process that imports the workers' libraries once, and forks the workers.

Start reading at `server.py`.
"""
