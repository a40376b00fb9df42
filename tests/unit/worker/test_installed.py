"""Which modules the fork server may import in advance."""

from importlib.util import spec_from_file_location

import pytest

from unbroken.worker.modules import is_installed


@pytest.mark.parametrize(
    ("name", "path", "expected"),
    [
        ("lib", "lib/__init__.py", True),
        ("lib.a.b", "lib/a/b.py", True),
        ("single", "single.py", True),
        ("mine", "mine.py", False),
    ],
)
def test_a_library_that_pip_put_in_a_target_folder_is_installed_but_a_file_beside_it_is_not(
    tmp_path, name, path, expected
):
    (tmp_path / "lib-1.0.dist-info").mkdir()
    (tmp_path / "lib-1.0.dist-info/RECORD").write_text("lib/__init__.py,sha256=x,1\nsingle.py,,\n")
    assert is_installed(spec_from_file_location(name, tmp_path / path)) == expected
