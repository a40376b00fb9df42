"""The environment and the result of the fork server's imports, shared by the launcher and
`unbroken doctor`.

The fork server imports the script's libraries once, so that workers forked from it start quickly.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1") | {
    "JE_ARROW_MALLOC_CONF": "background_thread:false"
}
"""Variables that keep libraries from starting threads at import.

The last is for pyarrow, which transformers imports with datasets.
"""


def server_environment(given: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which a fork server starts.

    Without OMP_NUM_THREADS, torch must first choose its thread count as it would in the script. The
    server then sets the rest of `ONE_THREAD` itself.
    """
    later = () if "OMP_NUM_THREADS" in given else ("OMP_NUM_THREADS", "MKL_NUM_THREADS")
    now = {name: value for name, value in ONE_THREAD.items() if name not in later}
    return {**given, **now, "SPT_NOENV": "1"}


class Warmed(Struct, frozen=True, kw_only=True):
    """The fork server's ready message. `dropped` has the modules that it left out, and why.

    `spoiled_by` is a module that made forking unsafe.

    With `knows_devices`, a preloaded module has read, or a standby may read, which devices are
    visible.
    """

    dropped: dict[str, str]
    spoiled_by: str = ""
    knows_devices: bool = False
