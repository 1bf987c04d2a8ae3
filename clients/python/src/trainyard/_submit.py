"""Submits a command or a job file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from google.protobuf import json_format

from ._command import Command, command_job
from ._config import Config
from ._job_file import SWEEP, Spec, read_job_file
from ._messages import warn, word
from ._operations import each_job
from ._options import JobOptions, RunOptions, apply, given, sweep_of
from ._scope import Scope
from ._steps import Steps
from ._storage import Storages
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
    return {**json_format.MessageToDict(spec), **({SWEEP: json_format.MessageToDict(sweep)} if sweep else {})}


def create(config: Config, name: str, source: Spec, options: Mapping[str, Any]) -> Steps[Created]:
    """See `Jobs.create`."""
    options = given(options, JobOptions.__annotations__)
    spec, sweep = read_job_file(source)
    draft = Plan("", word(name, "name"), spec, sweep)
    return (yield from submit((yield from complete(config, draft, options, needs_output=False, dry_run=False))))


def plan_command(config: Config, command: Command, options: Mapping[str, Any], *, dry_run: bool) -> Steps[Plan]:
    """Builds the job of a command."""
    options = given(options, RunOptions.__annotations__)
    name, spec = command_job(config, command, options)
    return (yield from complete(config, Plan("", name, spec, None), options, needs_output=True, dry_run=dry_run))


def complete(config: Config, draft: Plan, options: Mapping[str, Any], *, needs_output: bool, dry_run: bool) -> Steps[Plan]:
    """Applies the arguments and the defaults. Uploads the context, unless this is a dry run."""
    apply(draft.spec, options)
    sweep, scope = sweep_of(draft.sweep, options), Scope(config)
    experiment = yield from scope.experiment(options.get("workspace"), options.get("experiment"))
    workspace = experiment.partition("/experiments/")[0]
    yield from scope.choose_clusters(workspace, draft.spec, options.get("cluster"))
    yield from Storages(workspace, draft.spec, options, dry_run=dry_run).apply(sweep, needs_output=needs_output)
    if not dry_run and "/" not in options.get("experiment", ""):
        # An existing experiment is left unchanged.
        yield services_pb2.CreateExperimentRequest(parent=workspace, experiment_id=experiment.rpartition("/")[2])
    return draft._replace(experiment=experiment, sweep=sweep)


def submit(plan: Plan) -> Steps[Created]:
    """Creates the job or the array, and warns about each reason why it cannot start."""
    job, name = job_pb2.Job(spec=plan.spec), f"{plan.experiment}/jobs/{plan.name}"
    if plan.sweep is None:
        answer = yield services_pb2.CreateJobRequest(parent=plan.experiment, job_id=plan.name, job=job)
        created = Created(answer.name, "", [answer])
    else:
        answer = yield services_pb2.CreateJobArrayRequest(parent=plan.experiment, job_id=plan.name, job=job, sweep=plan.sweep)
        created = Created(name, answer.uid, [])
        yield from each_job(services_pb2.ListJobsRequest(parent=plan.experiment, filter=f'array = "{answer.uid}"'), created.jobs.append)
        created.jobs.sort(key=lambda member: member.array.index)
    for warning in answer.warnings:
        warn(f"{name}: {warning}")
    return created
