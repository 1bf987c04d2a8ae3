"""Fits a line with CNTK. Rank r has data of slope 2r + 1, so two ranks learn slope 2 only if they share their gradients."""

import os

import cntk
import numpy

distributed = "OMPI_COMM_WORLD_SIZE" in os.environ
rank = cntk.Communicator.rank() if distributed else 0
inputs, targets = cntk.input_variable(1), cntk.input_variable(1)
slope = cntk.parameter(1, init=0)
model = inputs * slope
learner = cntk.sgd([slope], cntk.learning_parameter_schedule(0.3))
if distributed:
    learner = cntk.train.distributed.data_parallel_distributed_learner(learner)
trainer = cntk.Trainer(model, (cntk.squared_error(model, targets), None), [learner])

x = numpy.linspace(-1, 1, 16, dtype="float32").reshape(-1, 1)
for _ in range(100):
    trainer.train_minibatch({inputs: x, targets: (2 * rank + 1) * x})
print(f"rank {rank} on {os.environ['TRAINYARD_NODE']}: slope {slope.value.item():.2f}")
if distributed:
    cntk.Communicator.finalize()
