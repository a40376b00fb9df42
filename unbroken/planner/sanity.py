"""Warn about inputs of `unbroken plan` and `simulate` that are valid but probably not meant.

An example is `--params 70` for a model of 70B parameters.
"""

from __future__ import annotations

from unbroken.planner.quantities import Money, count
from unbroken.planner.scenario import Scenario

MIN_PARAMS = 100_000
GPU_BYTES = 80 << 30
NODE_MEMORY_BYTES = 2 << 40
MAX_PRICE = {"": 50, "USD": 50, "$": 50, "EUR": 50, "€": 50, "GBP": 50, "£": 50}
MAX_DAYS = 366


def input_warnings(scenario: Scenario) -> list[str]:
    """Describe each doubtful input of a job, with the way to correct it."""
    warnings = []
    if scenario.params < MIN_PARAMS and "state_bytes" not in scenario.sources:
        warnings.append(
            f"The model has only {scenario.params:,g} parameters. For billions, write --params "
            f"{scenario.params:g}B."
        )
    gpu_bytes = scenario.state_bytes * scenario.replicas / scenario.gpus
    if gpu_bytes > GPU_BYTES and scenario.sources.get("state_bytes") != "measured":
        warnings.append(
            f"Each GPU would hold {gpu_bytes / 2**30:,.0f} GiB of weights and optimizer state, "
            "and an H100 has 80 GiB. Check --params and --gpus. For LoRA, give the trainable "
            "parameters."
        )
    if scenario.days > MAX_DAYS:
        warnings.append(f"The job lasts {scenario.days / 365:.1f} years. --days is in days.")
    if 0 < scenario.failure_rate < 0.1 and scenario.sources.get("failure_rate") == "given":
        warnings.append("failure_rate is per 1,000 node-days, and published rates are 1.3 to 6.5.")
    return warnings


def plan_warnings(
    asked: Scenario, planned: Scenario, price: Money, memory_bytes_per_node: int
) -> list[str]:
    """Describe the doubtful inputs of a plan.

    `planned` is `asked` with the same number of GPUs on each node.
    """
    warnings = input_warnings(asked)
    if planned.nodes > asked.nodes:
        below = asked.gpus // asked.gpus_per_node * asked.gpus_per_node
        warnings.append(
            f"Nodes run equal numbers of ranks, so {asked.gpus:,} GPUs take {planned.nodes:,} "
            f"nodes with {planned.gpus_per_node} each. {below:,} or "
            f"{below + asked.gpus_per_node:,} GPUs would fill whole nodes."
        )
    if memory_bytes_per_node > NODE_MEMORY_BYTES:
        warnings.append(
            f"Snapshots need {memory_bytes_per_node / 2**40:,.1f} TiB of RAM on each node, and "
            "most nodes have at most 2 TiB."
        )
    if price.amount > MAX_PRICE.get(price.currency, price.amount):
        warnings.append(f"--price is for one GPU and one hour, and {price} is unusually high.")
    return warnings


def describe_model(scenario: Scenario) -> str:
    """Repeat the model's size, and say so if the user did not give it."""
    if source := scenario.sources.get("state_bytes"):
        return f"{scenario.state_bytes / 1e9:,.4g} GB of state ({source})"
    return (
        f"{count(scenario.params)} "
        f"parameters{'' if 'params' in scenario.sources else ' (assumed; set --params)'}"
    )
