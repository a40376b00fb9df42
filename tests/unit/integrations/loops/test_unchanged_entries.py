"""An entry that the loop has never changed is neither stored nor restored."""

import pytest

from tests.rigs.scripts_in_process import Script
from tests.scripts.token_holders import HOLDERS

LOOP = """
import os
from tests.scripts.token_holders import HOLDERS
make, advance = HOLDERS[{name!r}]
request = make(os.environ["SERVICE_TOKEN"])
for step in range(1, 6):
    request = advance(request, step)
    update(torch.randn(4, 8))
result = repr(request)
"""


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("name", HOLDERS)
def test_a_renewed_token_is_used(tmp_path, monkeypatch, name):
    script = Script(tmp_path, LOOP.format(name=name))
    monkeypatch.setenv("SERVICE_TOKEN", "made-up-old")
    assert script.attached(fail_after=4) is None
    monkeypatch.setenv("SERVICE_TOKEN", "made-up-renewed")
    assert script.attached() == script.plain()
    files = [path for path in script.run.rglob("*") if path.is_file()]
    assert not any(b"made-up" in path.read_bytes() for path in files)
