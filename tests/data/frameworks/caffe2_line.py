"""Fits a line with Caffe2. Rank r has data of slope 2r + 1, so two ranks learn slope 2 only if they share their gradients."""

import os

import numpy
from caffe2.python import brew, core, data_parallel_model, model_helper, optimizer, workspace

rank, size = int(os.environ["AZ_BATCHAI_TASK_INDEX"]), len(os.environ["TRAINYARD_NODES"].split(","))


def rendezvous() -> dict:
    workspace.RunOperatorOnce(core.CreateOperator("FileStoreHandlerCreate", [], ["store"], path=os.environ["AZ_BATCHAI_SHARED_JOB_TEMP"]))
    interface = os.environ["GLOO_SOCKET_IFNAME"]
    return dict(kv_handler="store", shard_id=rank, num_shards=size, engine="GLOO", transport="tcp", interface=interface, exit_nets=None)


def losses(model: model_helper.ModelHelper, scale: float) -> list:
    distances = model.SquaredL2Distance([brew.fc(model, "x", "line", 1, 1), "y"], "distances")
    return [model.Scale(model.AveragedLoss(distances, "loss"), "scaled", scale=scale)]


x = numpy.linspace(-1, 1, 16, dtype="float32").reshape(-1, 1)
workspace.FeedBlob("cpu_0/x", x)
workspace.FeedBlob("cpu_0/y", (2 * rank + 1) * x)
model = model_helper.ModelHelper(name="line")
data_parallel_model.Parallelize(
    model,
    input_builder_fun=lambda _: None,
    forward_pass_builder_fun=losses,
    optimizer_builder_fun=lambda model: optimizer.build_sgd(model, 0.5),
    devices=[0],
    cpu_device=True,
    rendezvous=rendezvous() if size > 1 else None,
)
workspace.RunNetOnce(model.param_init_net)
workspace.CreateNet(model.net)
workspace.RunNet(model.net, 100)
print(f"rank {rank} on {os.environ['TRAINYARD_NODE']}: slope {workspace.FetchBlob('cpu_0/line_w').item():.2f}")
