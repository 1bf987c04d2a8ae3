"""Fits a line with Hugging Face accelerate. Each rank trains on its own part of the data."""

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, TensorDataset


def main() -> None:
    accelerator = Accelerator(cpu=not torch.cuda.is_available())
    x = torch.linspace(-1, 1, 256).unsqueeze(1)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    batches = DataLoader(TensorDataset(x, 3 * x), batch_size=16, shuffle=True)
    model, optimizer, batches = accelerator.prepare(model, optimizer, batches)

    for epoch in range(8):
        for inputs, targets in batches:
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(inputs), targets)
            accelerator.backward(loss)
            optimizer.step()
        if accelerator.is_main_process:
            print(f"epoch={epoch} loss={loss.item():.6f}")

    slope = accelerator.unwrap_model(model).weight.item()
    print(f"rank {accelerator.process_index} of {accelerator.num_processes} learned y = {slope:.1f}x")
    accelerator.end_training()


if __name__ == "__main__":
    main()
