"""Runs one Ray task on every node of the cluster that with-ray.sh started."""

import os

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@ray.remote
def node_name() -> str:
    return os.environ["TRAINYARD_NODE"]


def main() -> None:
    ray.init()
    placements = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in ray.nodes()]
    names = ray.get([node_name.options(scheduling_strategy=placement).remote() for placement in placements])
    print("tasks ran on", ", ".join(sorted(names)))


if __name__ == "__main__":
    main()
