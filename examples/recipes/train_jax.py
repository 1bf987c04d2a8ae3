"""Fits a line with JAX. Each node runs one process, which uses all its GPUs and supplies its own part of the data."""

import os

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec


@jax.jit
def step(weight: jax.Array, x: jax.Array) -> jax.Array:
    gradient: jax.Array = jax.grad(lambda w: jnp.mean((w * x - 3 * x) ** 2))(weight)
    return weight - 0.5 * gradient


def main() -> None:
    coordinator = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    jax.distributed.initialize(coordinator, int(os.environ["NNODES"]), int(os.environ["NODE_RANK"]))
    rank = jax.process_index()
    by_row = NamedSharding(Mesh(jax.devices(), "rows"), PartitionSpec("rows"))
    own_rows = np.random.default_rng(rank).uniform(-1, 1, 64 * jax.local_device_count())
    x = jax.make_array_from_process_local_data(by_row, own_rows)
    weight = jnp.zeros(())
    for _ in range(30):
        weight = step(weight, x)
    print(f"rank {rank} of {jax.process_count()} learned y = {float(weight):.1f}x from {x.size} rows")


if __name__ == "__main__":
    main()
