"""A restart after a finished loop leaves that loop in the way that its first attempt did."""

import pytest

from tests.rigs.scripts_in_process import Script

STEP = "loss = update(torch.randn(4, 8))"

# Each has a function `train`, whose loop makes six updates.
EXITS = {
    "a return from while True": f"""
def train(model, optimizer):
    step = 0
    while True:
        {STEP}
        step += 1
        if step == 6:
            return step, loss.item()
""",
    "a return from an inner loop": f"""
def train(model, optimizer):
    for epoch in range(5):
        for step in range(4):
            {STEP}
            if (epoch, step) == (1, 1):
                return copy.deepcopy(model.state_dict())
    return "ran out"
""",
    "a return before the step": f"""
def train(model, optimizer):
    for step in itertools.count():
        if step == 6:
            return model
        {STEP}
""",
    "a bare return": f"""
def train(model, optimizer):
    for step in range(9):
        {STEP}
        if step == 5:
            return
    model[0].bias.data += 1
""",
    "a return that is not taken": f"""
def train(model, optimizer):
    for step in range(6):
        {STEP}
        if loss.isnan():
            return "diverged"
    return sorted(locals().keys() - {{"step", "loss"}})
""",
    "a break past an else": f"""
def train(model, optimizer):
    outcome = "stopped early"
    for step in range(9):
        {STEP}
        if step == 5:
            break
    else:
        outcome = "ran out"
    return outcome
""",
    "an else that has run": f"""
def train(model, optimizer):
    step = 0
    while step < 6:
        {STEP}
        step += 1
    else:
        model[0].bias.data += 1
    return step
""",
    "a return in an else": f"""
def train(model, optimizer):
    for step in range(6):
        {STEP}
        if loss.isnan():
            break
    else:
        return "converged"
    return "diverged"
""",
    "a result of a local class": f"""
def train(model, optimizer):
    class Best:
        def __init__(self, loss):
            self.loss = loss
        def __repr__(self):
            return repr(self.loss)
    for step in range(9):
        {STEP}
        if step == 5:
            return Best(loss.item())
""",
    "a variable of the enclosing function": f"""
def train(model, optimizer):
    first = None
    def fit():
        nonlocal first
        for step in range(6):
            {STEP}
            if step == 1:
                first = loss.item()
    fit()
    return first
""",
    "an exception that is suppressed": """
import contextlib
def train(model, optimizer):
    batches, first = iter(torch.randn(6, 4, 8)), None
    with contextlib.suppress(StopIteration):
        while True:
            loss = update(next(batches))
            if optimizer.state[model[0].bias]["step"] == 1:
                first = loss.item()
    return first
""",
    "an else that ends a search": """
def train(*_):
    del globals()["optimizer"]  # so that each rate is a training of its own
    for rate in (0.5, 0.01):
        net = small_model()
        adam = torch.optim.AdamW(net.parameters(), lr=rate)
        for step in range(4):
            net(torch.randn(4, 8)).square().mean().backward()
            adam.step()
            tick()
            if (rate, step) == (0.5, 1):
                break
        else:
            break
    return rate
""",
    "an else that continues an outer loop": f"""
def train(model, optimizer):
    tries = iter(["first"])
    while outcome := next(tries, None):
        for step in range(6):
            {STEP}
        else:
            continue
        break
    return outcome
""",
}


@pytest.mark.parametrize("every", [3, 4], ids=["the last step has a snapshot", "it has none"])
@pytest.mark.parametrize("name", EXITS)
def test_the_code_after_the_loop_gets_what_it_got_at_first(tmp_path, name, every):
    script = Script(tmp_path, EXITS[name] + "result = repr(train(model, optimizer))\ntick()")
    expected = script.plain()
    assert script.attached(fail_after=7, every=every) is None
    assert script.attached(every=every) == expected and script.num_updates == 1
    assert not script.findings()


def test_I38_a_returned_value_that_cannot_be_saved_stops_the_restart(tmp_path):
    train = EXITS["a bare return"].replace("return", "return dict(loss=loss).values()")
    script = Script(tmp_path, train + "train(model, optimizer)\ntick()")
    assert script.attached(fail_after=7) is None
    assert "<returned value> could not be restored" in script.refusal()


HEALTHY = {
    "a break that closes a generator": f"""
def numbers():
    try:
        yield from range(9)
    finally:
        model[0].bias.data += 1
for step in numbers():
    {STEP}
    if step == 5:
        break
result = model[0].bias.tolist()
""",
    "a stop flag that is first a vector": f"""
for step in range(9):
    {STEP}
    done = torch.tensor([step, 9]) > time.time() * 0 + 4
    done = done.all()
    if done:
        break
""",
    "a range that is longer than len() allows": f"""
for step in range(int(1e20)):
    {STEP}
    if step == 5:
        break
""",
}


@pytest.mark.parametrize("name", HEALTHY)
def test_an_unusual_end_resumes(tmp_path, name):
    script = Script(tmp_path, HEALTHY[name])
    expected = script.plain()
    assert script.attached(fail_after=5) is None
    assert script.attached() == expected and script.num_updates == 3
