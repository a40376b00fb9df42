"""The health of a whole job: what its nodes report, which of them is at fault, and when to raise an
alert.

Each node's monitor (`cluster/health`) writes a report, and node 0's monitor compares them. Start at
`reports.py`.
"""
