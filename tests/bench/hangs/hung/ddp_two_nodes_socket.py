# run: --nodes 2 --gpus 2 --torchrun -- python PROGRAM; stuck: rank 3
"""A rank on the second node reads from a data server that accepted the connection and never replies."""

import logging
import socket
import time

import torch
import torch.distributed as dist
from scenario import hangs_now

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
server = socket.create_server(("127.0.0.1", 0))


def fetch_shard(number):
    with socket.create_connection(server.getsockname()) as connection:
        connection.sendall(f"GET {number}\n".encode())
        hangs_now()
        return connection.recv(65536)


def train(rank):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for iteration in range(1000):
        if rank == 3 and iteration == 12:
            fetch_shard(iteration)
        loss = model(torch.randn(4, 8)).abs().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        logging.info("rank %d iter %d loss=%.3f", rank, iteration, loss.item())
        time.sleep(0.25)


dist.init_process_group("gloo")
train(dist.get_rank())
