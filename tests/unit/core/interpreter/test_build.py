"""Nodes notice that they run different source under one version number."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.rigs.virtual_job import VirtualJob
from unbroken.cluster.flags.command import parse
from unbroken.cluster.leader import endpoint
from unbroken.core.errors import Refused
from unbroken.core.interpreter.build import build_id, source_digest
from unbroken.core.ports import SystemClock
from unbroken.training.recovery.nodes import Nodes


def test_the_digest_follows_the_modules_and_nothing_else(tmp_path):
    checkout = tmp_path / "checkout"
    (checkout / "core").mkdir(parents=True)
    (checkout / "core/limits.py").write_text("SLOTS = 3")
    installed = shutil.copytree(checkout, tmp_path / "site-packages")
    (installed / "core/limits.pyc").write_text("compiled")
    (checkout / "core/.#limits.py").symlink_to("an editor's lock")
    assert source_digest(checkout) == source_digest(installed)

    (checkout / "core/limits.py").write_text("SLOTS = 2")
    assert source_digest(checkout) != source_digest(installed)


def test_launchers_with_different_builds_end_and_name_both(tmp_path, monkeypatch):
    script = tmp_path / "train.py"
    script.touch()
    flags = [
        "--nnodes",
        "3",
        "--rdzv-backend",
        "c10d",
        "--rdzv-endpoint",
        "127.0.0.1:1",
        str(script),
    ]
    config = parse(flags, str(tmp_path)).endpoint.node.config
    monkeypatch.setattr(endpoint, "build_id", lambda: "edited")
    edited = parse(flags, str(tmp_path)).endpoint.node.config
    monkeypatch.setattr("tests.rigs.virtual_job.CONFIG", config)

    job = VirtualJob("ab")
    job.add("c", index=2, config=edited)
    state = job.run(2)
    assert (state.phase, state.exit_code) == ("ended", 4)
    assert f"has unbroken build edited, but node 0 (host-a) has {build_id()}" in state.reason


def test_under_torchrun_the_first_ranks_of_the_nodes_compare_builds(tmp_path, monkeypatch):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    monkeypatch.setenv("LOCAL_RANK", "0")

    def meet_node_with(build):
        def share(own, _):
            return [own, replace(own, build=""), replace(own, launcher="1", build=build)]

        exchange = SimpleNamespace(rank=0, world_size=3, share=share)
        Nodes(exchange, str(tmp_path), "main", SystemClock()).discover()

    meet_node_with(build_id())
    with pytest.raises(Refused, match=r"node 1 .* has the unbroken build edited"):
        meet_node_with("edited")
