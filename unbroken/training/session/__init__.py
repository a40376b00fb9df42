"""One process's part in a run: how it recovers, restores and saves.

Start at `session.Session.recover`.
"""
