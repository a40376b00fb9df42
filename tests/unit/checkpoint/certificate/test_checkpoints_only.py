"""A folder that `Store` or DCP wrote has no certificate, and `certify` says that instead of listing
faults.
"""

import torch
from typer.testing import CliRunner

import unbroken
from unbroken.checkpoint.certificate.certify import NO_STEPS
from unbroken.cli.app import app


def test_an_intact_folder_has_no_faults_and_damage_is_still_named(tmp_path):
    with unbroken.Store(tmp_path) as store:
        for step in (3, 6):
            store.save(step, {"w": torch.randn(9000)})
    result = CliRunner().invoke(app, ["certify", str(tmp_path)])
    assert result.exit_code == 1
    assert "up to step 6 are intact, but this folder has no certificate" in " ".join(
        result.output.split()
    )

    pack = max(
        (path for path in tmp_path.rglob("*") if path.is_file()),
        key=lambda path: path.stat().st_size,
    )
    pack.unlink()
    *faults, last = unbroken.open(tmp_path).certify().problems
    assert last == NO_STEPS and faults and all(pack.name in fault for fault in faults)
