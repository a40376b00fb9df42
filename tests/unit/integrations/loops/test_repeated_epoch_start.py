"""A restart repeats the start of an epoch with later weights, and must not keep what that gives."""

import pytest

from tests.rigs.scripts_in_process import Script

TRAIN = """
def train(steps, start=None):
    model.load_state_dict(start or model.state_dict())
    total = 0.0
    for step in range(steps):
        total += update(torch.randn(4, 8)).item()
    return total
result = []
"""

SCRIPTS = {
    "a range whose length the trained state decides": """
for episode in range(2):
    num_done = int(optimizer.state[model[0].bias].get("step", 0))
    for _ in range(5 + num_done):
        update(torch.randn(4, 8))
""",
    "an evaluation and a break at the top": """
for epoch in range(9):
    if optimizer.state[model[0].bias].get("step", 0) > 5:
        break
    for _ in range(5):
        update(torch.randn(4, 8))
""",
    "a list from the model that the loop reads again": """
for epoch in range(2):
    rollouts = [model(torch.randn(4, 8)).detach() for _ in range(5)]
    for batch in rollouts:
        update(batch / len(rollouts))
""",
    "clients in a comprehension": TRAIN
    + """
for round_ in range(2):
    result.append([train(5) for client in range(2)])
""",
    "a sum of two calls": TRAIN
    + """
def train_more():
    return train(5)
for epoch in range(2):
    result.append(train(5) + train_more())
""",
    "an augmented assignment": TRAIN
    + """
for epoch in range(2):
    total = train(5)
    total += train(5)
    result.append(total)
""",
    "a discriminator that keeps the generator's gradients": """
critic = small_model()
sgd = torch.optim.SGD(critic.parameters(), lr=0.1)
for step in range(12):
    noise = torch.randn(4, 8)
    critic(model(noise).detach()).square().mean().backward()
    sgd.step()
    sgd.zero_grad()
    (critic(model(noise)) - 1).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    tick()
""",
    "a backbone whose gradients only the clipping reads": """
optimizer = torch.optim.SGD(list(model.parameters())[-2:], lr=0.1)
for step in range(12):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    tick()
""",
}


@pytest.mark.parametrize("fail_after", [8, 9])
@pytest.mark.parametrize("name", SCRIPTS)
def test_it_resumes_to_the_plain_result(tmp_path, name, fail_after):
    script = Script(tmp_path, SCRIPTS[name])
    expected = script.plain()
    num_updates = script.num_updates
    assert script.attached(fail_after=fail_after) is None
    assert script.attached() == expected and script.num_updates < num_updates + 3


def test_two_statements_that_train_both_get_snapshots(tmp_path):
    text = "for epoch in range(2):\n    first = train(5)\n    result += [first, 0]\n    train(5)"
    script = Script(tmp_path, TRAIN + text)
    expected = script.plain()
    script.attached(fail_after=10)
    assert script.attached() == expected and script.num_updates == 20 - 9 + 5  # the first again


def test_I38_labels_that_the_model_gives_anew_stop_the_restart(tmp_path):
    text = """
rows = torch.randn(32, 8)
for epoch in range(2):
    labeled = torch.utils.data.TensorDataset(rows, model(rows).detach())
    for row, label in DataLoader(labeled, 4, shuffle=True):
        update(row + label)
"""
    script = Script(tmp_path, text)
    assert script.attached(fail_after=5) is None
    assert "did not repeat its batches" in script.refusal()


def test_I38_a_list_that_the_model_fills_anew_stops_the_restart(tmp_path):
    text = """
for epoch in range(2):
    rollouts = [model(torch.randn(4, 8)).detach() for _ in range(5)]
    for batch in rollouts:
        update(batch)
"""
    script = Script(tmp_path, text)
    assert script.attached(fail_after=8) is None
    assert "did not repeat its items" in script.refusal() and not script.num_updates
