"""Train each kind of PEFT model for two steps, export it, and load the export with peft.

The export is also compared with what `save_pretrained` writes for the live model.

`peft_exports.py FOLDER` prints what it found for each kind as one line of JSON.
"""

import json
import sys
import warnings
from functools import partial
from pathlib import Path

import peft
import torch
import transformers
from safetensors.torch import load_file

import unbroken

LORA = partial(peft.LoraConfig, target_modules=["q_proj", "v_proj"], r=2)
LINEAR = {"target_modules": ["q_proj"]}
PROMPT = {"task_type": "CAUSAL_LM", "num_virtual_tokens": 2}
KINDS = {
    "lora": LORA,
    "dora": partial(LORA, use_dora=True),
    "bias": partial(LORA, bias="all"),
    "saved modules": partial(LORA, modules_to_save=["lm_head", "mlp"]),
    "embedding": partial(LORA, target_modules=["embed_tokens", "q_proj"]),
    "tokens": partial(LORA, trainable_token_indices=[1, 2]),
    "resized": LORA,
    "own bias": partial(LORA, bias="lora_only"),
    "lora bias": partial(LORA, lora_bias=True),
    "edited embedding": partial(LORA, target_modules=["embed_tokens", "q_proj"]),
    "edited head": partial(LORA, target_modules=".*(lm_head|q_proj)"),
    "edited tied embedding": partial(LORA, target_modules=["embed_tokens", "lm_head"]),
    "edited dora": partial(LORA, target_modules=["embed_tokens", "lm_head"], use_dora=True),
    "resized embedding": partial(LORA, target_modules=["embed_tokens", "lm_head"]),
    "resized saved modules": partial(LORA, modules_to_save=["embed_tokens", "lm_head"]),
    "resized tokens": partial(LORA, trainable_token_indices=[1, 35]),
    "tied saved modules": partial(LORA, modules_to_save=["embed_tokens"], ensure_weight_tying=True),
    "tied tokens": partial(LORA, trainable_token_indices=[1, 2]),
    "unfrozen": LORA,
    "named": LORA,
    "two": LORA,
    "add_adapter": LORA,
    "wrapped": LORA,
    "unnamed base": LORA,
    "ia3": partial(peft.IA3Config, **LINEAR, feedforward_modules=[]),
    "loha": partial(peft.LoHaConfig, **LINEAR),
    "lokr": partial(peft.LoKrConfig, **LINEAR),
    "oft": partial(peft.OFTConfig, **LINEAR, oft_block_size=4),
    "hra": partial(peft.HRAConfig, **LINEAR),
    "fourierft": partial(peft.FourierFTConfig, **LINEAR, n_frequency=8),
    "ln_tuning": partial(peft.LNTuningConfig, target_modules=["input_layernorm"]),
    "prompt": partial(peft.PromptTuningConfig, **PROMPT),
    "prefix": partial(peft.PrefixTuningConfig, **PROMPT),
    "p-tuning": partial(peft.PromptEncoderConfig, **PROMPT, encoder_hidden_size=4),
}
ROWS = torch.arange(16).view(2, 8)


def base_model(folder, kind):
    name = "tied" if "tied" in kind else "base"
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / name)
    if "resized" in kind:
        model.resize_token_embeddings(40, mean_resizing=False)
    if kind == "unnamed base":
        model.name_or_path = ""
    return model


def adapted_model(folder, kind):
    model = base_model(folder, kind)
    if "edited" in kind:  # as a set-up initialises the rows of new special tokens
        layer = model.lm_head if "head" in kind else model.get_input_embeddings()
        layer.weight.data[1] += 1
    if kind == "add_adapter":
        model.add_adapter(KINDS[kind]())
        return model
    model = peft.get_peft_model(model, KINDS[kind](), "math" if kind == "named" else "default")
    if kind == "two":
        model.add_adapter("reference", LORA(init_lora_weights=False))
    if kind == "unfrozen":
        model.base_model.model.model.norm.requires_grad_(True)
    return model


def saved_in(folder):
    return {
        f"{path.parent.relative_to(folder)}/{name}": value
        for path in folder.rglob("adapter_model.safetensors")
        for name, value in load_file(path).items()
    }


def compare(model, out):
    """Return the keys that the export lacks, has with other values, and has in addition."""
    own = out.with_name(f"own {out.name}")
    model.save_pretrained(own)
    # An export puts the active adapter at the top, whatever its name.
    theirs, ours = saved_in(own / "math" if (own / "math").exists() else own), saved_in(out)
    assert theirs
    # After a resize, peft writes a saved module twice, once under a name that it never loads.
    for key in [key for key in theirs if ".modules_to_save." in key]:
        assert torch.equal(theirs.pop(key), theirs[key.replace(".modules_to_save.", ".")])
    return {
        "lacks": sorted(theirs.keys() - ours),
        "differs": [key for key in theirs.keys() & ours if not torch.equal(theirs[key], ours[key])],
        "adds": sorted(ours.keys() - theirs),
    }


def train_and_load(folder, kind):
    model = adapted_model(folder, kind)
    whole = model
    if kind == "wrapped":
        whole = torch.nn.ModuleDict({"model": model, "head": torch.nn.Linear(2, 2)})
    optimizer = torch.optim.SGD([one for one in whole.parameters() if one.requires_grad], lr=0.5)
    run, out = folder / f"run {kind}", folder / f"export {kind}"
    followed = unbroken.follow(run, model=whole, optimizer=optimizer)
    for _ in followed.steps(2):
        loss = model(input_ids=ROWS, labels=ROWS).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        followed.step(loss)
    followed.close()

    made = unbroken.open(run).export(str(out))
    found = {"files": sorted(made.files), "notes": made.notes}
    if not (out / "adapter_config.json").exists():
        return found
    found |= compare(model, out)
    base = base_model(folder, kind)
    logits = model.eval()(input_ids=ROWS).logits
    found["is_trained"] = not torch.equal(base(input_ids=ROWS).logits, logits)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        loaded = peft.PeftModel.from_pretrained(base, out)
    found["missing"] = [str(one.message) for one in caught if "missing" in str(one.message)]
    found["is_equal"] = torch.equal(loaded(input_ids=ROWS).logits, logits)
    return found


def main(folder):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "vocab_size": 32, "attention_bias": True}
    for name in ("base", "tied"):
        config = transformers.LlamaConfig(
            num_hidden_layers=1, num_attention_heads=2, tie_word_embeddings=name == "tied", **sizes
        )
        transformers.LlamaForCausalLM(config).save_pretrained(folder / name)
    print(json.dumps({kind: train_and_load(folder, kind) for kind in KINDS}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
