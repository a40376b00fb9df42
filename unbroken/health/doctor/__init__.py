"""Check a host and its storage.

`probes` measures, `checks` judges with pure functions, and `examine` combines them.
"""
