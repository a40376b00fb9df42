"""What `unbroken status` says of the nodes' health."""

import pytest
from typer.testing import CliRunner

from tests.rigs.large_job import large_job, write_health
from unbroken.cli.app import app


@pytest.mark.parametrize(
    ("num_reports", "expected"), [(2, "2 healthy, 6 not checked ("), (8, "8 healthy (")]
)
def test_nodes_without_a_report_are_counted(tmp_path, num_reports, expected):
    run = large_job(tmp_path / "run", 600, nodes=8)
    write_health(run, num_reports, {})
    assert f"node health: {expected}" in CliRunner().invoke(app, ["status", str(run.folder)]).stdout
