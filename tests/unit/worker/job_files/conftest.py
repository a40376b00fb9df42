import pytest

from tests.rigs.recorded import RecordedJob


@pytest.fixture
def job(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "project")
    job = RecordedJob(tmp_path)
    yield job
    for launcher in job.launchers.values():
        launcher.close(is_finished=False)
        assert not launcher._keeping.is_off
    assert not job.record._part.is_off
