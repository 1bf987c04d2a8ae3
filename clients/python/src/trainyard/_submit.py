"""Submits a command or a job file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from google.protobuf import json_format

from ._command import Command, command_job
from ._config import Config
from ._context import send_context
from ._errors import invalid
from ._hardware import entries, set_clusters
from ._job_file import SWEEP, Spec, read_job_file
from ._messages import warn, word
from ._operations import array_filter, each_job
from ._options import JobOptions, RunOptions, apply, given, spelled_out, sweep_of
from ._scope import Scope
from ._steps import Steps
from .v1 import job_pb2, services_pb2


class Plan(NamedTuple):
    """A complete job that has not been submitted yet."""

    experiment: str
    name: str
    spec: job_pb2.JobSpec
    sweep: job_pb2.ParameterSweep | None


class Created(NamedTuple):
    """A new job, or the jobs of a new array."""

    name: str
    array_uid: str
    jobs: list[job_pb2.Job]


def run(config: Config, command: Command, options: Mapping[str, Any]) -> Steps[Created]:
    """See `Client.run`."""
    return (yield from submit((yield from plan_command(config, command, options, dry_run=False))))


def dry_run(config: Config, command: Command, options: Mapping[str, Any]) -> Steps[dict[str, Any]]:
    """See `Client.dry_run`."""
    _, _, spec, sweep = yield from plan_command(config, command, options, dry_run=True)
    for secret in spec.secrets:
        secret.value = ""
    del spec.caller_environment[:]
    return {**json_format.MessageToDict(spec), **({SWEEP: json_format.MessageToDict(sweep)} if sweep else {})}


def create(config: Config, name: str, source: Spec, options: Mapping[str, Any]) -> Steps[Created]:
    """See `Jobs.create`."""
    options = given(options, JobOptions.__annotations__)
    experiment = yield from Scope(config).experiment(options.get("workspace"), options.get("experiment"))
    spec, sweep = yield from read_job_file(source, experiment.partition("/experiments/")[0])
    apply(spec, options)
    draft = Plan(experiment, word(name, "name"), spec, sweep_of(sweep, options))
    return (yield from submit((yield from complete(config, draft, options, dry_run=False))))


def plan_command(config: Config, command: Command, options: Mapping[str, Any], *, dry_run: bool) -> Steps[Plan]:
    """Builds the job of a command."""
    options = given(options, RunOptions.__annotations__)
    name, spec = command_job(config, command, options)
    apply(spec, options)
    spec.std_out_err_path_prefix = word(options.get("logs", "" if config.logs == Config.logs else config.logs), "logs")
    if spec.std_out_err_path_prefix and not spec.output_storage and not spec.HasField("context"):
        spec.output_storage = "default"
    sweep = sweep_of(None, options)
    experiment = yield from Scope(config).experiment(options.get("workspace"), options.get("experiment"))
    return (yield from complete(config, Plan(experiment, name, spec, sweep), options, dry_run=dry_run))


def complete(config: Config, draft: Plan, options: Mapping[str, Any], *, dry_run: bool) -> Steps[Plan]:
    """Adds the clusters. Uploads the context, unless this is a dry run."""
    experiment, _, spec, _ = draft
    # The schedulers would take 0 for the default.
    if not spec.node_count:
        raise invalid("nodeCount", "required; write the number of nodes that the job needs, at least 1")
    workspace = experiment.partition("/experiments/")[0]
    if named := options.get("cluster") or not (spec.cluster.id or spec.clusters) and config.cluster:
        set_clusters(spec, [spelled_out(name, "workspaces", "clusters") for name in entries(named)])
    yield from Scope(config).name_dependencies(spec, experiment, options.get("workspace") or options.get("experiment"))
    yield from send_context(workspace, spec, options, dry_run=dry_run)
    if not dry_run and "/" not in options.get("experiment", ""):
        # An existing experiment is left unchanged.
        yield services_pb2.CreateExperimentRequest(parent=workspace, experiment_id=experiment.rpartition("/")[2])
    return draft


def submit(plan: Plan) -> Steps[Created]:
    """Creates the job or the array, and warns about each reason why it cannot start."""
    job, name = job_pb2.Job(spec=plan.spec), f"{plan.experiment}/jobs/{plan.name}"
    if plan.sweep is None:
        answer = yield services_pb2.CreateJobRequest(parent=plan.experiment, job_id=plan.name, job=job)
        created = Created(answer.name, "", [answer])
    else:
        answer = yield services_pb2.CreateJobArrayRequest(parent=plan.experiment, job_id=plan.name, job=job, sweep=plan.sweep)
        name = answer.jobs[0].rpartition("-")[0] if answer.jobs else name
        created = Created(name, answer.uid, [])
        members = services_pb2.ListJobsRequest(parent=plan.experiment, filter=array_filter(name, answer.uid))
        yield from each_job(members, created.jobs.append)
        created.jobs.sort(key=lambda member: member.array.index)
    for warning in answer.warnings:
        warn(f"{name}: {warning}")
    if plan.spec.output_storage != "none" and any(job.spec.output_storage == "none" for job in created.jobs):
        warn("the job has no storage, so its files and logs stay on its node until the node needs the space")
    return created
