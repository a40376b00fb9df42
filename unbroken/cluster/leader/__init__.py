"""The launcher that decides for the whole job, and the others' connection to it.

Start reading at `membership.py`.
"""
