"""The health monitor's process on a simulated node with 8 GPUs and 8 InfiniBand ports."""

import tempfile
from functools import partial
from pathlib import Path

from tests.rigs.hardware import FakeNvml, write_node
from unbroken.cluster.health import __main__ as process

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root:
        FakeNvml(8).install(setattr)
        write_node(Path(root), 8)
        process.NodeMonitor = partial(process.NodeMonitor, root=Path(root))
        process.main()
