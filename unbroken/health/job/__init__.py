"""The health of a whole job: what its nodes report, which of them is at fault, and when to raise an
alert.
"""
