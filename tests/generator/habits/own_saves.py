"""Programs that save and resume by themselves, and short steps that become slow."""

from tests.generator.catalogue import habit

habit(
    "writes",
    "saves_every_third_step",
    6,
    needs="own_loop",
    step="""
    if step % 3 == 0:
        torch.save(model.state_dict(), f"{out}/recent.pt")
    """,
)
habit(
    "writes",
    "binary_status",
    4,
    step='Path(out, "status.bin").write_bytes(step.to_bytes(4, "big"))',
)

SEARCHES = {
    "glob": 'glob.glob(f"{out}/states/step_*")',
    "walk": '[top for top, _, names in os.walk(f"{out}/states") if names]',
    "pathlib": '[str(one) for one in Path(out, "states").glob("step_*")]',
}
for name, search in SEARCHES.items():
    # Only the training creates the folder.
    habit(
        "writes",
        f"finds_own_state_by_{name}",
        2,
        tags="finds_own_state",
        needs="own_loop",
        excludes="finds_own_state person",
        setup=f"""
        if found := {search}:
            assert os.path.isdir(max(found))
            model.load_state_dict(torch.load(max(found) + "/model.pt"))
        """,
        epoch="""
        os.makedirs(f"{out}/states/step_{step:04}", exist_ok=True)
        torch.save(model.state_dict(), f"{out}/states/step_{step:04}/model.pt")
        """,
    )

habit(
    "state",
    "steps_become_slow",
    1,
    needs="epochs",
    excludes="person large_checkpoints",
    values={"epochs": 150},  # only after some hundred steps do they count as short
    updated="""
    if 500 <= step < 504:
        time.sleep(2.1)
    """,
)
