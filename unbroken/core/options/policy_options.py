"""The settings of the recovery policy: what the other ranks of a `Run` do when one is lost.

The launcher checks them and passes them to the workers in the environment.

`NEEDS_RUN` lists these and the other options that only a script written for `Run` can use, with
what an attached job does instead. All other options work with `--attach`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from unbroken.core.options.settings import Found, Setting, Table, choice, gather, number, whole

POLICIES = ("barrier", "async", "shadow")
COMPENSATIONS = ("replay", "reweight", "extrapolate")

WITHOUT_RUN = (
    "To let the other nodes of any job go on after a loss, remove that, and pass "
    "--nnodes MIN:MAX --standby hot"
)
"""The remedy for a script that asks for a policy, but does not use `Run`."""

SETTINGS = (
    Setting(
        name="policy",
        default="barrier",
        help=(
            "When a worker dies: all ranks wait for its replacement, the others keep training, or "
            "a redundant rank takes over."
        ),
        check=choice(*POLICIES),
    ),
    Setting(
        name="compensate",
        default="replay",
        help=(
            "Under async or shadow, what replaces a lost rank's gradients in the failed step. "
            "Only replay is exact."
        ),
        check=choice(*COMPENSATIONS),
    ),
    Setting(
        name="shadows",
        default=None,
        help="Under the shadow policy, how many replicas of the model are redundant. Default: 1.",
        check=whole,
        from_text=number,
    ),
)


class PolicyOptions(NamedTuple):
    """The settings in force. `shadows` is 0 under the other policies."""

    name: Literal["barrier", "async", "shadow"] = "barrier"
    compensate: Literal["replay", "reweight", "extrapolate"] = "replay"
    shadows: int = 0

    @property
    def continues(self) -> bool:
        """True if survivors keep training."""
        return self.name != "barrier"

    def environment(self) -> dict[str, str]:
        """Return the variables from which `policy_in_force` reads these options."""
        return {
            setting.variable: str(value)
            for setting, value in zip(SETTINGS, self, strict=True)
            if value
        }

    def require_workers(self, world_size: int) -> None:
        """Raise ValueError if the job is too small for the policy."""
        if self.continues and world_size < max(2, self.shadows + 1):
            flags = f"--policy {self.name}" + (f" --shadows {self.shadows}" if self.shadows else "")
            raise ValueError(
                f"{flags} needs at least {max(2, self.shadows + 1)} workers, not {world_size}: "
                "add some, or use barrier"
            )


def policy_options(settings: Mapping[str, Found]) -> PolicyOptions:
    """Combine the settings. Raises ValueError if they contradict each other."""
    name, compensate, shadows = (settings[setting.name].value for setting in SETTINGS)
    if name == "barrier" and compensate != "replay":
        raise ValueError(
            f"--compensate {compensate} needs --policy async or shadow: the barrier policy always "
            "replays"
        )
    if name != "shadow" and shadows is not None:
        raise ValueError(f"--shadows {shadows} needs --policy shadow")
    return PolicyOptions(name, compensate, shadows or int(name == "shadow"))


def policy_in_force() -> PolicyOptions:
    """Return a worker's options."""
    return policy_options(gather(Table("launch", SETTINGS), {}, None))


class Alternative(NamedTuple):
    """What to do instead of setting an option.

    Attributes:
        is_refused: The launch is refused. If False, the job warns and runs without the option.
    """

    advice: str
    is_refused: bool = False


NEEDS_RUN = {
    "policy": Alternative(WITHOUT_RUN, is_refused=True),
    "compensate": Alternative(WITHOUT_RUN, is_refused=True),
    "shadows": Alternative(WITHOUT_RUN, is_refused=True),
    "survivors": Alternative("All workers restart. To shorten that, pass --standby hot"),
    "total_steps": Alternative("Set the number of steps in the script"),
    "units": Alternative("Set the gradient accumulation in the script"),
    "seed": Alternative("Set the seed in the script"),
    "reduce": Alternative("The script reduces its own gradients"),
    "grad_norm": Alternative("The script clips its own gradients"),
}
