"""`unbroken selftest`: run small unchanged jobs on this machine, plainly and attached with a kill,
and compare them.
"""
