# run: --gpus 1 -- python PROGRAM; stuck: none
"""The whole sampler is one compiled JAX loop, and the main thread waits for its result."""

import time

import jax
import jax.numpy as jnp
from scenario import QUIET


@jax.jit
def sample(steps):
    return jax.lax.fori_loop(0, steps, lambda i, x: jnp.sin(x) + 0.5, jnp.ones(256))


sample(1).block_until_ready()
steps, seconds = 10_000, 0
while seconds < 1:
    steps *= 2
    started = time.monotonic()
    sample(steps).block_until_ready()
    seconds = time.monotonic() - started
print("warm-up finished")
print("mean", sample(int(steps * QUIET / seconds)).mean())
