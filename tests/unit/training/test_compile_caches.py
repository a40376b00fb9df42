"""What one host has compiled reaches another through the run folder."""

import json
import os
import sys
from types import ModuleType

import pytest
import torch
import torch._inductor.runtime.autotune_cache
from torch._dynamo.callback import CallbackTrigger, callback_handler
from torch.compiler._cache import CacheArtifactManager

from unbroken.core.ports import SystemClock
from unbroken.training.session.compile_caches import CompileCaches


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a function that starts a process on a host, which then begins to compile."""
    (tmp_path / "run").mkdir()
    opened = []

    def start(name):
        CacheArtifactManager.clear()
        monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / name / "inductor"))
        monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / name / "triton"))
        opened.append(caches := CompileCaches(str(tmp_path / "run"), SystemClock()))
        caches.open()
        with callback_handler.install_callbacks(CallbackTrigger.DYNAMO, "0/0"):
            return caches

    with CacheArtifactManager.with_fresh_cache():
        yield start
    for caches in opened:
        caches.close()


def tune(caches, *names):
    for name in names:
        CacheArtifactManager.record_artifact("autotune", f"ab/{name}.best_config", {"warps": 4})
    caches.store_if_due()
    caches.close()


def tuned_on(folder):
    return sorted(path.stem for path in folder.rglob("*.best_config"))


def test_each_entry_is_stored_once_and_reaches_a_new_host(host, tmp_path):
    tune(host("first"), "forward")
    tune(host("first"), "forward", "evaluation")
    tune(host("second"), "forward", "evaluation")
    assert len(os.listdir(tmp_path / "run/compiled")) == 2
    assert tuned_on(tmp_path / "second") == ["evaluation", "forward"]


def test_a_job_that_compiles_nothing_leaves_no_folder(host, tmp_path):
    tune(host("first"))
    assert os.listdir(tmp_path / "run") == []


def test_the_scripts_own_artifacts_stay_whole(host):
    tune(host("first"), "forward")
    CacheArtifactManager.record_artifact("autotune", "ab/later.best_config", {})
    data, _ = torch.compiler.save_cache_artifacts()
    assert len(torch.compiler.load_cache_artifacts(data).autotune_artifacts) == 2


def damage(path, monkeypatch):
    path.write_bytes(path.read_bytes().replace(b"warps", b"wraps"))


SPOILED = {
    "is damaged": damage,
    "another user may": lambda path, _: path.parent.chmod(0o777),
    "may have written it": lambda _, patch: patch.setattr(os, "geteuid", lambda: 4711),
    "": lambda _, patch: patch.setattr(torch, "__version__", "2.99.0"),
}


@pytest.mark.parametrize("reason", SPOILED)
def test_a_foreign_or_damaged_cache_is_not_loaded(host, tmp_path, monkeypatch, capsys, reason):
    tune(host("first"), "forward")
    (stored,) = (tmp_path / "run/compiled").iterdir()
    SPOILED[reason](stored, monkeypatch)
    host("second")
    assert tuned_on(tmp_path / "second") == []
    said = capsys.readouterr().err
    assert reason in said and "WARNING" not in said


def test_a_triton_kernel_gets_the_paths_of_its_new_folder(host, tmp_path, monkeypatch):
    """The files stand in for those of Triton, which needs a GPU."""
    monkeypatch.setitem(sys.modules, "triton", ModuleType("triton"))
    caches = host("first")
    for name in ("OLD", "NEW"):
        (kernel := tmp_path / "first/triton" / name).mkdir(parents=True)
        (kernel / "add.cubin").write_bytes(b"code")
        group = {"child_paths": {"add.cubin": str(kernel / "add.cubin")}}
        (kernel / "__grp__add.json").write_text(json.dumps(group))
    os.utime(tmp_path / "first/triton/OLD/__grp__add.json", (0, 0))
    tune(caches)
    host("second")
    (kernel,) = (tmp_path / "second/triton").iterdir()
    group = json.loads((kernel / "__grp__add.json").read_text())
    assert group["child_paths"] == {"add.cubin": str(tmp_path / "second/triton/NEW/add.cubin")}
    assert (kernel / "add.cubin").read_bytes() == b"code"
