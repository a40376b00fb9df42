"""Train on accelerators through a kill in mid-epoch, then again without unbroken.

Run it with `unbroken run ... FOLDER NAME`.

NAME is "trainer" or one of `SITUATIONS`, which `follow` keeps unless NAME begins with "run:".
Each rank writes what it found to FOLDER/RANK.json.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader, TensorDataset

import unbroken
from tests.scripts.device_situations import BATCH, SITUATIONS, WIDTH, Script
from unbroken.state.sharded import local

EPOCHS, STEPS_PER_EPOCH, KILLED_AFTER = 2, 4, 6
RANK, WORLD_SIZE = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


class ToHost(TorchDispatchMode):
    """Counts the bytes that this thread copies from an accelerator to the host."""

    num_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind is not torch.Tensor and hasattr(kind, "__tensor_flatten__") for kind in types):
            return NotImplemented  # a subclass goes first, and its plain operations come back here
        out = func(*args, **(kwargs or {}))
        source = {torch.ops.aten.copy_.default: 1, torch.ops.aten._to_copy.default: 0}.get(func)
        if source is not None and out.is_cpu and not args[source].is_cpu:
            self.num_bytes += out.nbytes
        return out


def weights(model: torch.nn.Module) -> list[torch.Tensor]:
    return [local(p.detach()).to("cpu", copy=True) for p in model.parameters()]


def are_equal(a: list[torch.Tensor], b: list[torch.Tensor]) -> bool:
    return len(a) == len(b) and all(map(torch.equal, a, b))


def build(name: str, device: torch.device) -> tuple[Script, DataLoader[Any]]:
    torch.manual_seed(0)
    script = SITUATIONS[name].build(device)
    torch.manual_seed(1 + RANK)
    return script, DataLoader(
        torch.randn(STEPS_PER_EPOCH * BATCH, WIDTH), batch_size=BATCH, shuffle=True
    )


def plain(name: str, device: torch.device) -> list[torch.Tensor]:
    script, loader = build(name, device)
    for _ in range(EPOCHS):
        script.start_epoch()
        for x in loader:
            script.step(x.to(device))
    return weights(script.model)


def followed(
    folder: Path, name: str, device: torch.device
) -> tuple[list[torch.Tensor], dict[str, int]]:
    """Return the final weights, and what the resume cost up to its first batch."""
    script, loader = build(name, device)
    module, found = torch.get_device_module(device), {}
    module.reset_peak_memory_stats()
    to_host = ToHost().__enter__()
    run = unbroken.follow(
        folder / "run",
        model=script.model,
        optimizer=script.optimizer,
        loader=loader,
        lose_at_most="2 steps",
    )
    resumed_at = run.completed
    for _ in run.epochs(EPOCHS):
        script.start_epoch()
        for x in run.batches():
            if not found:
                to_host.__exit__(None, None, None)
                found = {
                    "resumed_at": resumed_at,
                    "resume_peak": module.max_memory_allocated(),
                    "to_host": to_host.num_bytes,
                }
            loss = script.step(x.to(device))
            run.step(loss, updated=True) if script.is_replayed else run.step(loss)
            if run.completed == KILLED_AFTER:
                run.save()  # it is taken at the next batch, and blocks
            if run.completed == KILLED_AFTER + 1 and not resumed_at and RANK == WORLD_SIZE - 1:
                os.kill(os.getpid(), signal.SIGKILL)
    frozen_bytes = sum(local(p).nbytes for p in script.model.parameters() if not p.requires_grad)
    return weights(script.model), found | {"frozen_bytes": frozen_bytes}


def situation(folder: Path, name: str, device: torch.device) -> dict[str, Any]:
    if WORLD_SIZE > 1:
        dist.init_process_group(dist.get_default_backend_for_device(device))
    module = torch.get_device_module(device)
    resumed, found = followed(folder, name, device)
    gc.collect()
    left_over = module.memory_allocated()
    module.reset_peak_memory_stats()
    expected = plain(name, device)
    return found | {
        "is_exact": are_equal(resumed, expected),
        "training_peak": module.max_memory_allocated() - left_over,
    }


def under_run(folder: Path, name: str, device: torch.device) -> dict[str, Any]:
    """`Run` draws other random numbers than a plain loop, so the reference is a second `Run` that
    is not killed.
    """
    if WORLD_SIZE > 1:
        dist.init_process_group(dist.get_default_backend_for_device(device))
    ends, starts = [], []
    for part in ("run", "whole"):
        script, loader = build(name, device)
        torch.manual_seed(2)
        data = unbroken.Batches(TensorDataset(torch.randn_like(loader.dataset)), global_batch=BATCH)
        options = {
            "units": 2 * WORLD_SIZE,
            "total_steps": EPOCHS * STEPS_PER_EPOCH,
            "lose_at_most": "2 steps",
        }
        run = unbroken.Run(
            folder / part, model=script.model, optimizer=script.optimizer, data=data, **options
        )
        starts.append(run.completed)
        for batch in run:
            for micro in batch:
                micro.backward(script.forward(micro.data[0].to(device)).square().mean())
            run.step(clip_grad_norm=0.1)
            if run.completed == KILLED_AFTER and starts == [0] and RANK == WORLD_SIZE - 1:
                os.kill(os.getpid(), signal.SIGKILL)
        ends.append(weights(script.model))
    return {"resumed_at": starts[0], "is_exact": are_equal(*ends)}


def trainer(folder: Path, device: torch.device) -> dict[str, Any]:
    from tests.scripts import trainer_run

    if device.type == "standin":
        from tests.rigs.standin.trainers import use_standin

        use_standin()
    seen = []

    class Killer(trainer_run.TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            seen.append(state.global_step)
            if seen == list(range(6)) and RANK == WORLD_SIZE - 1:
                os.kill(os.getpid(), signal.SIGKILL)

    resumed = trainer_run.train(
        folder / "run", Killer(), use_cpu=False, collate=trainer_run.stacked
    )
    expected = trainer_run.make(folder / "plain", use_cpu=False, collate=trainer_run.stacked)
    expected.train()
    return {
        "resumed_at": seen[0],
        "is_exact": are_equal(weights(resumed.model), weights(expected.model)),
        "device": next(resumed.model.parameters()).device.type,
        "wrapper": type(resumed.model_wrapped).__name__,
    }


def main(folder: Path, name: str) -> None:
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)
    torch.accelerator.set_device_index(index := int(os.environ.get("LOCAL_RANK", "0")))
    device = torch.device(torch.accelerator.current_accelerator().type, index)
    if name == "trainer":
        found = trainer(folder, device)
    elif name.startswith("run:"):
        found = under_run(folder, name.removeprefix("run:"), device)
    else:
        found = situation(folder, name, device)
    (folder / f"{RANK}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
