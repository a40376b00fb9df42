"""State that a snapshot leaves out, and that does not matter. No resume may be called inexact."""

from tests.generator.catalogue import habit

LAZY_STORE = """
class Store:
    def __init__(self, name, rows):
        self.name, self.rows = name, rows.clone()

class Stored(torch.utils.data.Dataset):
    def __init__(self, rows, settings):
        self.rows, self.settings, self.store = rows, settings, None

    def __len__(self):
        return self.settings["length"]

    def __getitem__(self, index):
        if self.store is None:
            self.store = Store(self.settings["source"].pop("name"), self.rows)
        return self.store.rows[index]
"""

habit(
    "loader",
    "first_fetch_takes_a_setting",
    0.3,
    tags="loader",
    excludes="ranks",
    top=LAZY_STORE,
    build="""
    stored = Stored(data, {"length": len(data), "source": {"name": "memory"}})
    loader = torch.utils.data.DataLoader(stored, 8, shuffle=True, num_workers=1)
    """,
)
habit(
    "writes",
    "table_open_for_update",
    5,
    setup='update_table = open(f"{out}/updated_table.txt", "w+")',
    step="print(step, value, file=update_table, flush=True)",
    finish="update_table.close()",
)
