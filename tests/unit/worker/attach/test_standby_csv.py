"""Lightning's CSV log, which a hot standby opens long before it continues it."""

from types import SimpleNamespace

from lightning.fabric.loggers.csv_logs import _ExperimentWriter

from unbroken.worker.attach import log_files


def test_a_promoted_standby_knows_the_rows_and_columns_from_its_wait(tmp_path, monkeypatch):
    class Writer(_ExperimentWriter):
        pass

    log_files._patch_csv_writer(Writer)
    monkeypatch.setattr(log_files, "choice", lambda *_: SimpleNamespace(earlier=True, keep=bool))
    log = tmp_path / "metrics.csv"
    log.write_text("loss,step\n9,1\n")
    with monkeypatch.context() as waiting:
        waiting.setattr(log_files, "parking", object, raising=False)
        writer = Writer(str(tmp_path))
    log.write_text("accuracy,loss,step\n,9,1\n5,,1\n,8,2\n")
    writer.log_metrics({"loss": 8}, 2)
    writer.log_metrics({"loss": 7}, 3)
    assert log.read_text() == "accuracy,loss,step\n,9,1\n5,,1\n,8,2\n,7,3\n"
