"""Secrets pass one filter on their way to the terminal, the journal and alerts."""

import sys

import pytest

from unbroken.core.journal.events import GAVE_UP
from unbroken.core.log import logger, print_refusal
from unbroken.core.protocol.messages import Note
from unbroken.core.redaction import hide_secrets

SECRET = "Zq7fX2mK9pLw"


@pytest.mark.parametrize(
    "text",
    [
        f"train.py --hf_token {SECRET} --lr 0.1",
        f"--api-key={SECRET}",
        f"KeyError: {{'password': '{SECRET}'}}",
        f"cannot reach https://me:{SECRET}@host/path",
        f"https://host/blob?sv=1&sig={SECRET}&se=2",
        f"Authorization: Bearer {SECRET}{SECRET}",
        f"invalid hf_{SECRET * 3}",
    ],
)
def test_a_secret_with_a_name_or_a_known_form_is_hidden(text):
    assert SECRET not in hide_secrets(text)


@pytest.mark.parametrize(
    "text",
    [
        "--pad_token <|endoftext|> --tokenizer Qwen/Qwen3-8B --metric_key eval_loss",
        "the token budget is spent at step 12345678",
        "the secret /run/agents/secret-1 cannot be read",
        "s3://bucket/run@12 has the root 3f9a0c1d2e4b5a6978",
    ],
)
def test_ordinary_text_stays(text):
    assert hide_secrets(text) == text


@pytest.mark.parametrize("source", ["argument", "shell command", "variable"])
def test_a_given_secret_is_hidden_wherever_it_appears(source, monkeypatch, capsys):
    arguments = {
        "argument": ["train.py", "--token", SECRET],
        "shell command": ["bash", "-c", f"python train.py --token={SECRET}"],
        "variable": ["train.py"],
    }
    monkeypatch.setattr(sys, "argv", arguments[source])
    if source == "variable":
        monkeypatch.setenv("WANDB_API_KEY", SECRET)
    error = f"ValueError: {SECRET} has expired ({source})"
    logger.warning("rank 0 failed: %s", error)
    print_refusal(error)
    sent = GAVE_UP.record(1, {"reason": error}), Note(name="", at={}, facts={"all": [error]})
    everything = f"{capsys.readouterr().err}{sent}"
    assert everything.count("ValueError: HIDDEN has expired") == 4


def test_a_token_that_the_script_has_replaced_is_hidden(monkeypatch):
    for token in (SECRET, SECRET[::-1]):
        monkeypatch.setenv("HF_TOKEN", token)
        assert hide_secrets(f"refused {token}") == "refused HIDDEN"
