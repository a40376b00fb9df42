"""A switch of torch or an environment variable that training changes is restored."""

import pytest
import torch

from tests.rigs.scripts_in_process import Script
from unbroken.state import environment
from unbroken.state.discovery import origins
from unbroken.training.own_loops.held import process_settings

CPU = torch.device("cpu")

# No repeated step shows the loss, because only the code after the loop reads the setting.
LOOP = """
import os
for epoch in range(3):
    for step, batch in enumerate(DataLoader(torch.randn(16, 8), 4)):
        if (epoch, step) == (0, 2):
            {write}
        update(batch)
result = repr({read})
"""

KINDS = {
    "precision": (
        "torch.set_float32_matmul_precision('high')",
        "torch.get_float32_matmul_precision()",
    ),
    "TF32": ("torch.backends.cudnn.allow_tf32 = False", "torch.backends.cudnn.allow_tf32"),
    "one operator's precision": (
        "torch.backends.mkldnn.conv.fp32_precision = 'bf16'",
        "torch.backends.mkldnn.conv.fp32_precision",
    ),
    "benchmark": ("torch.backends.cudnn.benchmark = True", "torch.backends.cudnn.benchmark"),
    "determinism": (
        "torch.use_deterministic_algorithms(True, warn_only=True)",
        "torch.is_deterministic_algorithms_warn_only_enabled()",
    ),
    "attention": (
        "torch.backends.cuda.enable_flash_sdp(False)",
        "torch.backends.cuda.flash_sdp_enabled()",
    ),
    "a new variable": ("os.environ['STAGE'] = 'late'", "os.getenv('STAGE')"),
    "a deleted variable": ("del os.environ['WARM_UP']", "os.getenv('WARM_UP')"),
}


@pytest.fixture
def anew(monkeypatch):
    """Return a function that gives this process the switches of a new one."""
    monkeypatch.setenv("WARM_UP", "1")
    first = environment.kernel_settings(CPU)

    def reset():
        environment.set_kernel_settings(first)
        assert environment.kernel_settings(CPU) == first

    yield reset
    reset()


@pytest.mark.parametrize("kind", KINDS)
def test_it_is_restored(tmp_path, anew, kind):
    write, read = KINDS[kind]
    if "fp32_precision" in write and not hasattr(torch.backends, "fp32_precision"):
        pytest.skip("needs torch 2.9")
    script = Script(tmp_path, LOOP.format(write=write, read=read))
    expected = script.plain()
    for _ in range(2):
        anew()
        assert script.attached(fail_after=5) is None
    anew()
    assert script.attached() == expected
    assert not script.findings()


@pytest.mark.parametrize(
    "write",
    [
        "os.environ['HF_TOKEN'] = 'renewed-' + str(6 * 7)",
        "os.environ['_'.join(['A', 'LIBRARYS', 'PORT'])] = 'renewed-' + str(6 * 7)",
    ],
)
def test_a_credential_and_a_librarys_variable_stay_with_the_process(tmp_path, write):
    read = "[name for name in os.environ if os.environ[name] == 'renewed-' + str(6 * 7)]"
    script = Script(tmp_path, LOOP.format(write=write, read=read))
    assert script.attached(fail_after=5) is None
    assert script.attached()[1] == "[]"


def test_a_switch_of_the_set_up_follows_the_new_launch(tmp_path, anew, caplog):
    text = "torch.backends.cudnn.benchmark = (folder / 'tune').exists()" + LOOP
    script = Script(tmp_path, text.format(write="pass", read="torch.backends.cudnn.benchmark"))
    assert script.attached(fail_after=5) is None
    (tmp_path / "tune").touch()
    assert script.attached()[1] == "True"
    assert "cudnn_benchmark: False -> True" in caplog.text


def test_an_installed_program_may_name_the_variable(tmp_path, anew, monkeypatch):
    monkeypatch.setattr(origins, "_is_project_module", lambda name, path: False)
    process_settings._is_named_by_program.cache_clear()
    write, read = KINDS["a new variable"]
    script = Script(tmp_path, LOOP.format(write=write, read=read))
    assert script.attached(fail_after=5) is None
    anew()
    assert script.attached()[1] == "'late'"
