# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A host callback inside a jitted step blocks on a full queue that no one reads."""

import queue
import time

import jax
import jax.numpy as jnp
from jax.experimental import io_callback
from scenario import hangs_now

summaries = queue.Queue(maxsize=15)


def record(loss):
    if summaries.full():
        hangs_now()
    summaries.put(float(loss))


@jax.jit
def train_step(weights):
    loss, gradient = jax.value_and_grad(lambda w: jnp.sum(w**2))(weights)
    io_callback(record, None, loss, ordered=True)
    return weights - 0.01 * gradient, loss


weights = jnp.ones(32)
for step in range(1000):
    weights, loss = train_step(weights)
    print(f"step {step}: loss {loss:.4f}")
    time.sleep(0.2)
