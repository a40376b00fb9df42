"""The loop of the adapters' contract. The pinned state root includes a digest of this file."""


def fit(model, optimizer, scheduler, loader, num_epochs):
    for _ in range(num_epochs):
        model.module.begin_epoch()
        for index, batch in enumerate(loader):
            loss = model(batch["x"].to(model.device))["loss"]
            loss.backward()
            if index % 2:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
