"""A trial of Ray Tune that prints whether its trainer would be attached."""

import os

import ray
from ray import tune

ray.init(num_cpus=1, include_dashboard=False, object_store_memory=100_000_000)
(result,) = tune.Tuner(lambda _: {"attached": "UNBROKEN_ATTACHMENT" in os.environ}).fit()
print("attached:", result.metrics["attached"])
