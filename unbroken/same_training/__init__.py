"""Decide whether a launch continues a stored training, or is another one (I29).

`rule.py` is the decision, and `settings.py` finds the differences that it judges. Below a shell,
`numbering.py` first chooses the run to compare with.
"""
