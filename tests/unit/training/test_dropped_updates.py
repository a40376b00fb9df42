"""A step counts as skipped if DeepSpeed has dropped all of its updates."""

from types import SimpleNamespace

from unbroken.training.own_loops.deepspeed_engines import DroppedUpdates


def test_a_step_is_dropped_only_if_no_engine_has_applied_an_update():
    engines = [SimpleNamespace(steps=7, skipped_steps=2) for _ in range(2)]
    dropped = DroppedUpdates(engines)

    def step(*overflows):
        for engine, has_overflowed in zip(engines, overflows, strict=False):
            engine.steps += 1
            engine.skipped_steps += has_overflowed
        return dropped.take()

    assert not step()
    assert step(True, True) and step(True)
    assert not step(True, False) and not step(False, False)
