"""What one host has compiled reaches another through the run folder."""

import json
import os
import shutil
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
import torch._inductor.runtime.autotune_cache
from torch._dynamo.callback import CallbackTrigger, callback_handler
from torch._inductor.runtime.cache_dir_utils import triton_cache_dir
from torch.compiler._cache import CacheArtifactManager

from unbroken.core.ports import SystemClock
from unbroken.training.session.compile_caches import CompileCaches


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a function that starts a process on a host, which then begins to compile."""
    (tmp_path / "run").mkdir()
    opened = []

    def start(name, *, has_triton_variable=True):
        CacheArtifactManager.clear()
        monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / name / "inductor"))
        monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / name / "triton"))
        if not has_triton_variable:
            monkeypatch.delenv("TRITON_CACHE_DIR")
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


@pytest.fixture
def triton(monkeypatch):
    """Returns a function that leaves a kernel's files as Triton would, which needs a GPU."""
    monkeypatch.setitem(sys.modules, "triton", ModuleType("triton"))

    def compile_into(kernel):
        kernel.mkdir(parents=True)
        (kernel / "add.cubin").write_bytes(b"code")
        group = {"child_paths": {"add.cubin": str(kernel / "add.cubin")}}
        (kernel / "__grp__add.json").write_text(json.dumps(group))

    return compile_into


def test_a_triton_kernel_gets_the_paths_of_its_new_folder(host, triton, tmp_path):
    caches = host("first")
    for name in ("OLD", "NEW"):
        triton(tmp_path / "first/triton" / name)
    os.utime(tmp_path / "first/triton/OLD/__grp__add.json", (0, 0))
    tune(caches)
    host("second")
    (kernel,) = (tmp_path / "second/triton").iterdir()
    group = json.loads((kernel / "__grp__add.json").read_text())
    assert group["child_paths"] == {"add.cubin": str(tmp_path / "second/triton/NEW/add.cubin")}
    assert (kernel / "add.cubin").read_bytes() == b"code"


def test_the_timings_of_tritons_autotuner_reach_a_new_host(host, triton, tmp_path):
    caches = host("first")
    (tmp_path / "first/triton/TUNED").mkdir(parents=True)
    (tmp_path / "first/triton/TUNED/add.autotune.json").write_text("{}")
    tune(caches)
    host("second")
    assert (tmp_path / "second/triton/TUNED/add.autotune.json").read_text() == "{}"


def test_each_folder_of_triton_is_stored_once_and_reaches_a_new_host(
    host, triton, tmp_path, monkeypatch
):
    """The ranks share a folder, until Inductor's first kernel gives each device its own."""
    disk = tmp_path / "host"
    monkeypatch.setenv("TRITON_HOME", str(disk))

    def start(local_rank):
        monkeypatch.setenv("LOCAL_RANK", str(local_rank))
        return host("host", has_triton_variable=False)

    ranks = [start(0), start(1)]
    triton(disk / ".triton/cache/EARLY")
    for device, caches in enumerate(ranks):
        monkeypatch.delenv("TRITON_CACHE_DIR", raising=False)
        monkeypatch.setenv("TRITON_CACHE_DIR", folder := triton_cache_dir(device))
        triton(Path(folder, "FUSED"))
        tune(caches)
    compiled = set(disk.rglob("*.cubin"))
    shutil.rmtree(disk)
    start(0), start(1)
    assert set(disk.rglob("*.cubin")) == compiled
    assert len(os.listdir(tmp_path / "run/compiled")) == len(compiled) == 3
