"""Find the installed plug-ins, which add support for another trainer to `--attach`."""

from __future__ import annotations

import os

from unbroken.worker.attach.import_hooks import PLUGINS

GROUP = "unbroken.attach"
"""The group of the plug-ins' entry points.

An entry point's name is a module to patch. Its function gets that module after the import.
"""


def export_plugins() -> None:
    """Tell the processes that this one starts about the installed plug-ins.

    None of them is imported.
    """
    from importlib import metadata

    entries = {
        f"{point.name}={point.value.replace(' ', '')}"
        for point in metadata.entry_points(group=GROUP)
    }
    if entries:
        os.environ[PLUGINS] = ",".join(sorted(entries))
