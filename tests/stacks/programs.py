"""Training programs that have a loop of their own, with their ordinary commands, a tiny model and
made-up data.
"""

import json
import random
import subprocess
from dataclasses import dataclass, field

from tests.rigs.attached import UNMODIFIED, Job
from tests.stacks.recipes import ENVIRONMENTS, make_inputs

TORCHRUN = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc_per_node"]
ON_CPUS = {"SABOTAGE_CUDA_ON_CPU": "1"}


@dataclass
class Program:
    """A command.

    Attributes:
        stack: The environment that it is installed in.
        logs: Patterns for its text logs.
        timings: A regular expression for what differs between the logs of two plain runs, other
            than dates.
        path: Folders to import from.
    """

    stack: str
    command: list
    logs: tuple = ()
    timings: str = "^$"
    env: dict = field(default_factory=dict)
    path: tuple = ()

    def start(self, folder, *, attach=None, env=None):
        """Start it in `folder / "work"`, which then holds nothing but its own files."""
        variables = {
            "SABOTAGE_UPDATES": "1",
            "UNBROKEN_LOSE_AT_MOST": None,
            "HF_HUB_OFFLINE": "1",
            "TORCHDYNAMO_DISABLE": "1",
        }
        variables |= {"HF_DATASETS_CACHE": str(folder / "cache")} | self.env | (env or {})
        work = folder / "work"
        work.mkdir(parents=True, exist_ok=True)
        return Job(
            folder,
            self.command,
            attach=attach,
            env=variables,
            programs=ENVIRONMENTS / self.stack / "bin",
            path=self.path,
            cwd=work,
        )


def run_python(stack, code, folder):
    subprocess.run([ENVIRONMENTS / stack / "bin/python", "-c", code], cwd=folder, check=True)


def write_image(path, seed, size=40):
    """Write noise in a format that needs no library. Pillow recognises it under any name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(
        f"P6 {size} {size} 255\n".encode() + random.Random(seed).randbytes(3 * size * size)
    )


def open_clip(inputs):
    rows = ["filepath\ttitle"]
    for number in range(96):
        write_image(inputs / f"images/{number}.ppm", number)
        rows.append(f"{inputs}/images/{number}.ppm\ta picture of {number} dots")
    (inputs / "pairs.tsv").write_text("\n".join(rows))
    vision = {"image_size": 32, "layers": 1, "width": 16, "head_width": 8, "patch_size": 16}
    text = {"context_length": 12, "vocab_size": 49408, "width": 8, "heads": 1, "layers": 1}
    (inputs / "open_clip_config.json").write_text(
        json.dumps({"model_cfg": {"embed_dim": 8, "vision_cfg": vision, "text_cfg": text}})
    )
    flags = f"""--model local-dir:{inputs} --train-data {inputs}/pairs.tsv --dataset-type csv --batch-size 4 --epochs 3 --workers 1
        --warmup 2 --precision fp32 --device cpu --dist-backend gloo --name x --log-every-n-steps 1"""  # noqa: E501
    command = [*TORCHRUN, "3", "-m", "open_clip_train.main", *flags.split()]
    return Program("open_clip", command, logs=("logs/x/out.log",), timings=r"Data \(t\).*/gpu")


LITGPT_MODEL = """
import pathlib, litgpt, litgpt.utils, torch
config = litgpt.Config(name="tiny", block_size=512, vocab_size=259, padding_multiple=8, n_layer=1, n_head=2, n_embd=16)
torch.save(litgpt.GPT(config).state_dict(), "lit_model.pth")
litgpt.utils.save_config(config, pathlib.Path("."))
"""  # noqa: E501


def litgpt(inputs):
    make_inputs(inputs)
    run_python("litgpt", LITGPT_MODEL, inputs / "model")
    rows = [
        {"instruction": f"Square {number}.", "input": "", "output": str(number**2)}
        for number in range(64)
    ]
    (inputs / "rows.json").write_text(json.dumps(rows))
    command = f"""litgpt finetune_full {inputs}/model --data JSON --data.json_path {inputs}/rows.json --data.val_split_fraction 0.125
        --data.num_workers 0 --precision 32-true --train.epochs 2 --train.global_batch_size 4 --train.micro_batch_size 2
        --train.save_interval 10 --train.lr_warmup_steps 2 --eval.interval 10 --eval.max_new_tokens 2 --out_dir out"""  # noqa: E501
    return Program("litgpt", command.split(), logs=("out/logs/**/metrics.csv",))


TORCHTUNE_SIZES = {
    "vocab_size": 32,
    "num_layers": 1,
    "num_heads": 2,
    "num_kv_heads": 2,
    "embed_dim": 16,
    "max_seq_len": 64,
}
TORCHTUNE_MODEL = f"""
import json, sentencepiece, torch
from torchtune.models.llama2 import llama2
texts = (row["text"] for row in json.load(open("../rows.json")))
sentencepiece.SentencePieceTrainer.train(sentence_iterator=texts, model_prefix="tokenizer", vocab_size=32, model_type="bpe", minloglevel=2)
torch.save(llama2(**{TORCHTUNE_SIZES}).state_dict(), "model.pt")
"""  # noqa: E501


def torchtune(inputs):
    def component(name, **options):
        return {"_component_": name, **options}

    (inputs / "rows.json").write_text(
        json.dumps([{"text": f"{number} squared is {number**2}."} for number in range(200)])
    )
    (inputs / "model").mkdir()
    run_python("torchtune", TORCHTUNE_MODEL, inputs / "model")
    files = {
        "checkpoint_dir": f"{inputs}/model",
        "checkpoint_files": ["model.pt"],
        "output_dir": "out",
        "model_type": "LLAMA2",
    }
    config = {
        "model": component("torchtune.models.llama2.llama2", attn_dropout=0.1, **TORCHTUNE_SIZES),
        "tokenizer": component(
            "torchtune.models.llama2.llama2_tokenizer", path=f"{inputs}/model/tokenizer.model"
        ),
        "dataset": component(
            "torchtune.datasets.text_completion_dataset",
            source="json",
            data_files=f"{inputs}/rows.json",
        ),
        "checkpointer": component("torchtune.training.FullModelTorchTuneCheckpointer", **files),
        "optimizer": component("torch.optim.AdamW", lr=0.01),
        "loss": component("torchtune.modules.loss.CEWithChunkedOutputLoss", num_output_chunks=1),
        "metric_logger": component(
            "torchtune.training.metric_logging.DiskLogger", log_dir="out/logs"
        ),
    }
    config |= {
        "output_dir": "out",
        "device": "cpu",
        "dtype": "fp32",
        "seed": 1,
        "shuffle": True,
        "resume_from_checkpoint": False,
    }
    config |= {
        "batch_size": 8,
        "gradient_accumulation_steps": 2,
        "epochs": 2,
        "max_steps_per_epoch": None,
        "optimizer_in_bwd": False,
    }
    (inputs / "tiny.yaml").write_text(json.dumps(config | {"compile": False}))
    command = ["tune", "run", "full_finetune_single_device", "--config", inputs / "tiny.yaml"]
    return Program(
        "torchtune", command, logs=("out/logs/*.txt",), timings=r"tokens_per_second_per_gpu:\S+"
    )


def flag_embedding(inputs):
    """Its dataset ignores the index, and deals batches from a plan with a counter."""
    from transformers import BertConfig, BertModel

    make_inputs(inputs)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    BertModel(BertConfig(vocab_size=259, num_hidden_layers=1, **sizes)).save_pretrained(
        inputs / "model"
    )
    rows = [
        {"query": f"{n} squared", "pos": [str(n * n)], "neg": [str(n), str(n + 1), str(2 * n)]}
        for n in range(48)
    ]
    (inputs / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    flags = f"""--model_name_or_path {inputs}/model --train_data {inputs}/pairs.jsonl --cache_path ../cache --output_dir out
        --same_dataset_within_batch True --train_group_size 2 --per_device_train_batch_size 2 --num_train_epochs 3
        --learning_rate 0.01 --query_max_len 16 --passage_max_len 16 --save_steps 10 --report_to none --use_cpu
        --ddp_backend gloo --ddp_find_unused_parameters True --dataloader_drop_last True"""  # noqa: E501
    module = "FlagEmbedding.finetune.embedder.encoder_only.m3"
    command = [*TORCHRUN, "2", "-m", module, *flags.split()]
    return Program("flagembedding", command, logs=("out/config.json",))


def automodel(inputs):
    """NeMo Automodel. Its checkpoints hold the state of torchdata's loader."""

    def target(name, **options):
        return {"_target_": name, **options}

    from transformers import GPT2Config, GPT2LMHeadModel

    make_inputs(inputs)
    # On CPUs, it leaves the buffers of rotary embeddings uninitialised.
    sizes = {"n_embd": 16, "n_head": 2, "n_layer": 1, "n_positions": 128}
    config = GPT2Config(vocab_size=259, bos_token_id=1, eos_token_id=2, **sizes)
    GPT2LMHeadModel(config).save_pretrained(inputs / "model")
    parts = "nemo_automodel.components"
    config = {
        "step_scheduler": {
            "global_batch_size": 4,
            "local_batch_size": 2,
            "ckpt_every_steps": 5,
            "num_epochs": 4,
        },
        "seed": 1,
        "dist_env": {"backend": "gloo", "timeout_minutes": 10},
        "model": target(
            "nemo_automodel.NeMoAutoModelForCausalLM.from_pretrained",
            pretrained_model_name_or_path=f"{inputs}/model",
            torch_dtype="float32",
            attn_implementation="sdpa",
            force_hf=True,
        ),
        "distributed": {"strategy": "ddp"},
        "checkpoint": {"enabled": True, "checkpoint_dir": "out"},
        "loss_fn": target(f"{parts}.loss.masked_ce.MaskedCrossEntropy"),
        "dataset": target(
            f"{parts}.datasets.llm.chat_dataset.ChatDataset",
            path_or_dataset_id=f"{inputs}/data/train.jsonl",
        ),
        "dataloader": target(
            "torchdata.stateful_dataloader.StatefulDataLoader",
            collate_fn=target(f"{parts}.datasets.utils.default_collater"),
            shuffle=True,
        ),
        "optimizer": target("torch.optim.AdamW", lr=0.01),
    }
    (inputs / "tiny.yaml").write_text(json.dumps(config))
    command = [*TORCHRUN, "2", "-m", "nemo_automodel.recipes.llm.train_ft"]
    return Program(
        "automodel",
        [*command, "--config", inputs / "tiny.yaml"],
        logs=("out/training.jsonl",),
        timings=r'"(timestamp|tps\w*|mfu|\w*time\w*)": [^,}]*',
        env={"SABOTAGE_CUDA_ON_CPU": "one generator"},
    )


def lingua(inputs):
    """Its loader is a generator that a process fills, and it removes its older checkpoints."""
    (inputs / "text").mkdir()
    (inputs / "text/text.chunk.00.jsonl").write_text(
        "".join(json.dumps({"text": f"{n} squared is {n * n}."}) + "\n" for n in range(120))
    )
    config = {
        "dump_dir": "out",
        "steps": 30,
        "optim": {"lr": 0.01, "warmup": 2},
        "distributed": {"fsdp_type": "full_shard", "model_dtype": "fp32"},
        "model": {"dim": 16, "n_layers": 1, "n_heads": 2, "multiple_of": 16},
        "data": {"root_dir": str(inputs), "sources": {"text": 1.0}, "batch_size": 2}
        | {"prefetch_size": 4, "seq_len": 32, "tokenizer": {"name": "bytes"}},
        "checkpoint": {"dump": {"every": 4, "keep": 2}},
        "logging": {"freq": 1},
    }
    (inputs / "tiny.yaml").write_text(json.dumps(config))
    return Program(
        "lingua",
        [*TORCHRUN, "2", "-m", "apps.main.train", f"config={inputs}/tiny.yaml"],
        logs=("out/metrics.jsonl", "out/checkpoints/*/train_state_*.json"),
        timings=r'"(speed/\w+|created_at)": [^,}]*',
        env=ON_CPUS | {"SABOTAGE_EMPTY_PACKAGES": "xformers"},
        path=(ENVIRONMENTS / "lingua/checkout",),
    )


def bridge(inputs):
    """Megatron-Bridge, which has a loop of its own and resumes from its own checkpoints."""
    empty = "transformer_engine modelopt megatron.energon fla megatron.bridge.diffusion"
    empty += " megatron.core.extensions.transformer_engine"
    return Program(
        "bridge",
        [*TORCHRUN, "3", UNMODIFIED / "bridge_pretrain.py"],
        logs=("out/latest_checkpointed_iteration.txt",),
        env=ON_CPUS | {"SABOTAGE_EMPTY_PACKAGES": empty, "TORCH_COMPILE_DISABLE": "1"},
    )
