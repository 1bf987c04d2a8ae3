# run: --gpus 1 -- python PROGRAM; stuck: a compiled loop
"""A fixed-point iteration in a compiled JAX loop never converges, because its input is NaN."""

import time

import jax
import jax.numpy as jnp
from scenario import hangs_now


@jax.jit
def solve(start):
    return jax.lax.while_loop(lambda x: ~(jnp.abs(jnp.cos(x) - x) < 1e-4), jnp.cos, start)


def main():
    for step in range(1000):
        if step == 12:
            hangs_now()
        print(f"step {step} equilibrium {solve(float('nan') if step == 12 else float(step)):.4f}")
        time.sleep(0.2)


main()
