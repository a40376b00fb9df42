"""The options that only a script written for `unbroken.Run` can use, and what an attached job does
instead.

All other options work with `--attach`.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.core.options.policy_options import WITHOUT_RUN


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
