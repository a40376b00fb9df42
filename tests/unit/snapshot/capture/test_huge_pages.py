import os
import random
from pathlib import Path

import pytest

from unbroken.core.host.os import memory_file
from unbroken.snapshot.capture.huge_pages import PAGE_BYTES, collapse


@pytest.mark.parametrize("size_bytes", [100, 2 * PAGE_BYTES + 100])
def test_a_collapse_keeps_the_content_and_leaves_no_mapping(size_bytes):
    content = random.Random(0).randbytes(size_bytes)
    with os.fdopen(memory_file("collapsed", size_bytes, fill=False), "r+b", buffering=0) as file:
        file.write(content)
        collapse(file.fileno(), size_bytes)
        assert os.pread(file.fileno(), size_bytes + 1, 0) == content
        assert "memfd:collapsed" not in Path("/proc/self/maps").read_text()
