"""A Lightning script that knows nothing of unbroken:
`lightning_script.py OUTPUT_DIR DEVICES [NODES]`.
"""

import sys

import lightning as L
import torch
from safetensors.torch import save_file


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1)
        )

    def training_step(self, batch, index):
        return (self.layers(batch[0]) - batch[1]).square().mean()

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


L.seed_everything(0)
data = [(x, x.sum(0, keepdim=True).sin()) for x in torch.randn(16, 4)]
model = Model()
size = {"devices": int(sys.argv[2]), "num_nodes": int(sys.argv[3]) if sys.argv[3:] else 1}
trainer = L.Trainer(
    accelerator="cpu", **size, max_steps=12, default_root_dir=sys.argv[1], enable_progress_bar=False
)
trainer.fit(
    model,
    torch.utils.data.DataLoader(data, batch_size=2, shuffle=True),
    torch.utils.data.DataLoader(data[:8], batch_size=2),
)
if trainer.is_global_zero:
    save_file(model.state_dict(), f"{sys.argv[1]}/model.safetensors")
