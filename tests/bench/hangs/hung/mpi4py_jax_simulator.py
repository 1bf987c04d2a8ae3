# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: rank 1
"""JAX ranks collect rollouts, and the simulator process of one rank stops answering; a thread prints heartbeats."""

import subprocess
import threading
import time

import jax
import jax.numpy as jnp
from mpi4py import MPI
from scenario import hangs_now

comm = MPI.COMM_WORLD


def heartbeat():
    started = time.time()
    while True:
        time.sleep(5)
        print(f"rank {comm.rank} alive, uptime {time.time() - started:.0f}s")


def rollout(simulator, action):
    print(action, file=simulator.stdin, flush=True)
    return float(simulator.stdout.readline())


def main():
    threading.Thread(target=heartbeat, daemon=True).start()
    script = "for i in $(seq 12); do read a; echo $a; done; sleep infinity" if comm.rank == 1 else "cat"
    simulator = subprocess.Popen(script, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    gradient = jax.jit(jax.grad(lambda w, reward: jnp.square(w - reward)))
    weight = 0.0
    for update in range(1000):
        if comm.rank == 1 and update == 12:
            hangs_now()
        weight -= 0.1 * comm.allreduce(float(gradient(weight, rollout(simulator, update)))) / comm.size
        if comm.rank == 0:
            print(f"update {update} return {weight:.2f}")
        time.sleep(0.2)


main()
