"""What a callback changes in the settings of a model or trainer survives a restart (I24)."""

from contextlib import nullcontext

import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import unbroken
from unbroken.integrations.huggingface import UnbrokenCallback

pytestmark = pytest.mark.filterwarnings("ignore")


class Crash(Exception):
    pass


def train(folder, run, crash_at=None, **settings):
    class Schedule(TrainerCallback):
        squash = staticmethod(torch.tanh)

        def on_step_end(self, args, state, control, model, **_):
            if state.global_step == 2:
                model.config.summary_first_dropout = 0.5
                model.generation_config.max_new_tokens = 7
                model.transformer.drop.p = 0.5
                args.max_grad_norm = 0.01
                self.squash = torch.nn.functional.softplus
                model.lm_head.weight.scale = 0.5
            if state.global_step == 6:
                weight = model.lm_head.weight
                weight.data = self.squash(weight.data) * getattr(weight, "scale", 1)

        def on_step_begin(self, args, state, control, **_):
            if state.global_step == crash_at:
                raise Crash

    torch.manual_seed(0)
    sizes = {"n_embd": 8, "n_layer": 1, "n_head": 1, "vocab_size": 16, "n_positions": 4}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **settings))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (12, 4))]
    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True}
    args = TrainingArguments(
        folder, per_device_train_batch_size=2, max_steps=6, save_steps=3, **quiet
    )
    callbacks = [UnbrokenCallback(run, lose_at_most="1 steps")] if run else []
    with pytest.raises(Crash) if crash_at else nullcontext():
        Trainer(model, args, train_dataset=rows, callbacks=[Schedule(), *callbacks]).train()
    weights = [one.tolist() for one in model.parameters()]
    return weights, model.config.to_dict(), model.generation_config.to_dict()


def test_only_the_changed_settings_are_restored(directory, tmp_path):
    train(tmp_path / "out", directory, crash_at=4)
    expected = train(tmp_path / "plain", None, summary_type="last")
    assert train(tmp_path / "out", directory, summary_type="last") == expected
    assert not unbroken.open(directory).certify().resumes[-1].reasons
