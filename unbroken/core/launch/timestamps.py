"""Match paths that differ only in the time at which the job was started.

A script that writes to `outputs/2026-03-01/14-05-09` names another folder after a restart. Workers
compare paths through `without_time` to find the earlier attempt's run folder, logs and outputs.
Lightning counts its starts in `lightning_logs/version_N`, so N is treated as a time too.
"""

from __future__ import annotations

import re

_MONTH = r"(?:0[1-9]|1[0-2]|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_DAY = r"(?:0[1-9]|[12]\d|3[01])"
_CLOCK = r"(?:[01]\d|2[0-3])[-_:.]?[0-5]\d"
_SECONDS = r"[-_:.]?[0-5]\d(?:[-_.]\d{6}|\.\d{3})?"
_TIME = re.compile(
    rf"""
    # ms-swift counts its starts too
    (?:v\d+-)?
    (?<![\d.])
    (?:
        # 2026-03-01/14-05-09, 20260301_1405
        20\d\d[-_./]?{_MONTH}[-_./]?{_DAY}[-_T/\ ]?{_CLOCK}(?:{_SECONDS})?
        # Mar01_14-05-09, 260301-140509
      | (?:\d\d[-_.]?)?{_MONTH}[-_.]?{_DAY}[-_T/\ ]{_CLOCK}{_SECONDS}
        # A folder named 14-05-09
      | (?<=/)\d\d[-:]\d\d(?=[-:]){_SECONDS}(?=/|$)
        # Unix time
      | 1[6-9]\d{{8}}(?:\d{{3}}){{0,3}}(?:\.\d+)?
    )
    (?!\d)
    | (?<=lightning_logs/version_)\d+
    """,
    re.VERBOSE,
)


def without_time(path: str) -> str:
    """Return the path with each timestamp replaced by NUL, which no real path can contain."""
    return _TIME.sub("\0", path)
