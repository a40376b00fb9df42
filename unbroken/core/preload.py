"""The environment and the result of the fork server's imports, shared by the launcher and
`unbroken doctor`.
"""

from __future__ import annotations

from msgspec import Struct

ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1") | {
    "JE_ARROW_MALLOC_CONF": "background_thread:false"
}
"""Variables that keep libraries from starting threads at import.

The last is for pyarrow, which transformers imports with datasets.
"""


class Warmed(Struct, frozen=True, kw_only=True):
    """The fork server's ready message: modules left out, with reasons.

    `spoiled_by` is a module that made forking unsafe.

    With `knows_devices`, a preloaded module has read, or a standby may read, which devices are
    visible.
    """

    dropped: dict[str, str]
    spoiled_by: str = ""
    knows_devices: bool = False
