# run: --gpus 1 -- python PROGRAM; stuck: none
"""A JAX training loop logs only to a buffered CSV file."""

import csv
import os
import time

import jax
import jax.numpy as jnp
from scenario import lasting


@jax.jit
def update(weights):
    loss, gradient = jax.value_and_grad(lambda w: jnp.sum(jnp.cos(w)))(weights)
    return weights - 0.001 * gradient, loss


def main():
    print(jax.devices())
    weights = jnp.ones(64)
    with open(os.path.join(os.environ["TRAINYARD_OUTPUT"], "log.csv"), "w") as file:
        log = csv.writer(file)
        log.writerow(["step", "loss"])
        for step in lasting():
            weights, loss = update(weights)
            log.writerow([step, float(loss)])
            time.sleep(0.3)


main()
