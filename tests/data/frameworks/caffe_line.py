"""Fits a line with Caffe's solver, and averages it with mpi4py. Rank r has data of slope 2r + 1, so two ranks learn slope 2."""

import os

import caffe
from mpi4py import MPI

world = MPI.COMM_WORLD
with open("solver.prototxt", "w") as solver_file, open(os.path.join(os.path.dirname(__file__), "caffe_line.prototxt")) as template:
    solver_file.write(template.read().replace("scale: 1", f"scale: {2 * world.rank + 1}"))
solver = caffe.SGDSolver("solver.prototxt")
slope = solver.net.params["line"][0].data
for _ in range(100):
    solver.step(1)
    slope[...] = world.allreduce(slope) / world.size
print(f"rank {world.rank} on {os.environ['TRAINYARD_NODE']}: slope {slope.item():.2f}")
