# run: --gpus 1 -- python PROGRAM; stuck: none
"""An integer program is solved in one native call with a time limit."""

import numpy as np
from scenario import QUIET
from scipy.optimize import Bounds, LinearConstraint, milp


def main():
    weights = np.random.default_rng(0).integers(100, size=(6, 50))
    half = weights.sum(axis=1) // 2
    print("solving")
    split = LinearConstraint(weights, half, half)
    result = milp(np.zeros(50), constraints=split, integrality=np.ones(50), bounds=Bounds(0, 1), options={"time_limit": QUIET})
    print(result.message)


main()
