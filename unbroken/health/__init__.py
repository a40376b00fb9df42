"""Checks of hosts, devices and storage. This package reports risks and never acts on them.

`unbroken health` and the launcher's monitor (`cluster/health`) judge a node in the same stages:

1. `collectors` read the node, or `formats` parse saved output. Both give a `Sample` (`records.py`).
2. `predictor.py` turns the sample into findings, such as "gpu3 has an uncorrected ECC error".
3. The worst finding makes the node *healthy*, *suspect* or *failing*. `verdicts.py` stores that.

`network` probes the links between nodes, `job` compares the nodes, and `alerts` sends messages.
`learning` trains an optional failure model, and `doctor` checks a host before a run.

docs/output.md#which-findings-count lists the findings that are failing, and those that are suspect.
"""
