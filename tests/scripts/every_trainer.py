"""Train with each trainer of a library, alone and while it is killed:
`python -m tests.scripts.every_trainer FOLDER KIND...`.

The library is imported once, and each start of a script is a fork. FOLDER/results.json has the
digests of both results for each kind.
"""

import hashlib
import importlib.util
import json
import os
import signal
import sys
import traceback
from functools import partial
from pathlib import Path

os.environ |= {
    "HF_HUB_OFFLINE": "1",
    "TRANSFORMERS_VERBOSITY": "error",
    "TRL_EXPERIMENTAL_SILENCE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
}

import datasets
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from unbroken.integrations.huggingface import UnbrokenCallback

WORDS = ["<pad>", "<eos>", *"abcdefghijklmnopqrstuvwxyzĠ"]  # the last is a space
NUM, STEPS, KILLED_AFTER = 24, 9, (3, 7)
TEMPLATE = "{% for message in messages %}{{ message.content }} {% endfor %}"

COMMON = {
    "max_steps": STEPS,
    "per_device_train_batch_size": 4,
    "learning_rate": 0.01,
    "logging_steps": 2,
    "save_strategy": "no",
}
COMMON |= {
    "output_dir": "out",
    "report_to": "none",
    "use_cpu": True,
    "bf16": False,
    "disable_tqdm": True,
}
GROUPS = {"max_completion_length": 5, "num_generations": 2, "steps_per_generation": 2}
SYNCED = {"sync_ref_model": True, "ref_model_sync_steps": 2}
AVERAGED = {
    "teacher_model_kind": "ema",
    "teacher_sync_steps": 2,
    "teacher_update_rate": 0.3,
    "distillation_topk": 8,
}
BUFFERED = {
    "lmbda": 0.5,
    "max_completion_length": 5,
    "max_length": 32,
    "gradient_accumulation_steps": 2,
}

TRL = {
    "SFT": ("trl", "text", {}),
    "DPO": ("trl", "pairs", SYNCED),
    "KTO": ("trl", "labelled", SYNCED),
    "Reward": ("trl", "pairs", {}),
    "GRPO": ("trl", "prompts", GROUPS | SYNCED | {"beta": 0.1}),
    "RLOO": ("trl", "prompts", GROUPS | SYNCED | {"beta": 0.1}),
    "Distillation": ("trl", "prompts", {"max_completion_length": 5}),
    "BEMA": ("trl.experimental.bema_for_ref_model", "pairs", {}),
    "CPO": ("trl.experimental.cpo", "pairs", {"max_length": 32}),
    "ORPO": ("trl.experimental.orpo", "pairs", {"max_length": 32}),
    "GKD": ("trl.experimental.gkd", "messages", {"max_new_tokens": 5}),
    "GMPO": ("trl.experimental.gmpo", "prompts", GROUPS | SYNCED | {"beta": 0.1}),
    "GOLD": ("trl.experimental.gold", "messages", BUFFERED),
    "IWOPD": ("trl.experimental.iw_opd", "messages", BUFFERED | {"lmbda": 1.0}),
    "SDFT": ("trl.experimental.sdft", "hinted", GROUPS | AVERAGED),
    "SDPO": (
        "trl.experimental.sdpo",
        "prompts",
        GROUPS | AVERAGED | {"success_reward_threshold": -1.0},
    ),
}
"""The module, the kind of data and the options of each trainer.

The asynchronous ones and ServerDistillation need a vLLM server.
"""


def sentence(start, num):
    return " ".join(WORDS[2 + (start + k * (start % 3 + 1)) % 26] for k in range(num))


def tokenizer():
    letters = Tokenizer(models.BPE({word: i for i, word in enumerate(WORDS)}, []))
    letters.pre_tokenizer, letters.decoder = (
        pre_tokenizers.ByteLevel(add_prefix_space=False),
        decoders.ByteLevel(),
    )
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=letters, pad_token="<pad>", eos_token="<eos>", chat_template=TEMPLATE
    )


def vowels(completions, **_):
    return [
        sum(map(completion.count, "aeiou")) - 0.1 * len(completion) for completion in completions
    ]


def row(kind, i):
    prompt, answer = sentence(i, 4), f" {sentence(i + 4, 4)}"
    return {
        "text": {"text": prompt + answer},
        "prompts": {"prompt": prompt},
        "hinted": {"prompt": prompt, "privileged_context": answer},
        "pairs": {"prompt": prompt, "chosen": answer, "rejected": f" {sentence(i + 9, 5)}"},
        "labelled": {"prompt": prompt, "completion": answer, "label": i % 2 == 0},
        "messages": {
            "messages": [
                {"role": "user", "content": prompt},
                {"role": "assistant", "content": answer},
            ]
        },
    }[kind]


def saved_model(name, seed, kind):
    transformers.set_seed(seed)
    sizes = {
        "vocab_size": len(WORDS),
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    kind(
        kind.config_class(**sizes, attention_dropout=0.1, pad_token_id=0, eos_token_id=1)
    ).save_pretrained(name)
    tokenizer().save_pretrained(name)
    return name


def trl_trainer(kind):
    import inspect

    import trl

    name, data, options = TRL[kind]
    module, prefix = importlib.import_module(name), "DPO" if kind == "BEMA" else kind
    trainer, config = (
        getattr(module, f"{prefix}Trainer"),
        getattr(module, f"{prefix}Config", trl.DPOConfig),
    )
    teacher, base = (
        saved_model(name, seed, transformers.LlamaForCausalLM)
        for seed, name in enumerate(("teacher", "base"))
    )
    accepted = inspect.signature(trl.GRPOTrainer if kind == "GMPO" else trainer).parameters
    given = {
        name: value
        for name, value in {"reward_funcs": vowels, "teacher_model": teacher}.items()
        if name in accepted
    }
    if kind == "BEMA":
        given["callbacks"] = [
            module.BEMACallback(update_freq=2, update_ref_model=True, ref_model_update_freq=2)
        ]
    rows = datasets.Dataset.from_list([row(data, i) for i in range(NUM)])
    return trainer(
        model=base,
        args=config(**COMMON | options),
        train_dataset=rows,
        processing_class=tokenizer(),
        **given,
    )


def softmax_trainer():
    """sentence-transformers with a loss that has a classifier of its own."""
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer.losses import SoftmaxLoss

    model = st.SentenceTransformer(saved_model("base", 0, transformers.BertModel), device="cpu")
    rows = datasets.Dataset.from_list(
        [{"a": sentence(i, 4), "b": sentence(i + 5, 4), "label": i % 3} for i in range(NUM)]
    )
    arguments = st.SentenceTransformerTrainingArguments(**COMMON)
    return st.SentenceTransformerTrainer(
        model, arguments, train_dataset=rows, loss=SoftmaxLoss(model, 16, 3)
    )


class Kill(transformers.TrainerCallback):
    def __init__(self, after):
        self.after = after

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == self.after:
            os.kill(os.getpid(), signal.SIGKILL)


def script(kind, folder, *, is_protected, killed_after=None):
    folder.mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    trainer = softmax_trainer() if kind == "SoftmaxLoss" else trl_trainer(kind)
    trainer.add_callback(Kill(killed_after))
    if is_protected:
        trainer.add_callback(UnbrokenCallback("run", lose_at_most="1 steps"))
    before = digest(trainer.model)
    trainer.train()
    assert digest(trainer.model) != before, "it has learned nothing"
    Path("result").write_text(digest(trainer.model))


def digest(model):
    return hashlib.sha256(
        b"".join(parameter.detach().float().numpy().tobytes() for parameter in model.parameters())
    ).hexdigest()


def forked(function):
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    try:
        function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main(folder, *kinds):
    datasets.disable_progress_bars()
    transformers.utils.logging.disable_progress_bar()
    for name in {TRL[kind][0] for kind in kinds if kind in TRL}:
        module = importlib.import_module(name)
        [getattr(module, f"{kind}Trainer", None) for kind in kinds]  # TRL imports lazily
    for name in (
        "deepspeed",
        "transformers.models.llama.modeling_llama",
        *["sentence_transformers"] * ("SoftmaxLoss" in kinds),
    ):
        if importlib.util.find_spec(name):
            importlib.import_module(name)
    results = {}
    for kind in kinds:
        plain, killed = (
            Path(folder, kind, "plain").absolute(),
            Path(folder, kind, "killed").absolute(),
        )
        codes = [forked(partial(script, kind, plain, is_protected=False))]
        for step in () if codes[0] else (*KILLED_AFTER, None):
            codes.append(
                forked(partial(script, kind, killed, is_protected=True, killed_after=step))
            )
        digests = [path.read_text() for place in (plain, killed) for path in place.glob("result")]
        results[kind] = {
            "is_exact": codes == [0, -9, -9, 0] and digests[0] == digests[1],
            "codes": codes,
            "digests": digests,
        }
        Path(folder, "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
