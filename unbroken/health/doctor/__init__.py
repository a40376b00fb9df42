"""The checks of `unbroken doctor`: can a run work on this host, and in this folder or bucket?

`probes` measures, `checks` judges with pure functions, and `examine` combines them.
"""
