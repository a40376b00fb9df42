"""Fit, score and apply a failure model on a fleet's own telemetry. Needs the `predict` extra.

`unbroken health train` reads CSV or Parquet files (`tables`), makes features (`dataset`), and fits
and scores trees (`model`). `health/monitor.py` applies the model to live samples.
"""

from importlib.util import find_spec

from unbroken.core.errors import MissingExtra

for _package in ("lightgbm", "pandas", "pyarrow"):
    if find_spec(_package) is None:
        raise MissingExtra(_package, "predict")
