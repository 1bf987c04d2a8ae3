"""Submits a command or a job file, and finds what was submitted."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from google.protobuf import json_format

from ._command import Command, command_job
from ._config import Config
from ._context import send_context
from ._errors import InvalidArgumentError, NotFoundError, PermissionDeniedError, invalid
from ._hardware import entries, set_clusters
from ._job_file import NO_SWEEP, SWEEP, Spec, read_job_file
from ._messages import warn, word
from ._operations import MAX_PAGE, current_members, each_job, newest_of_each_place, place_of
from ._options import SWEEP_KEYS, JobOptions, RunOptions, apply, given, spelled_out, sweep_of
from ._registry import registry_logins
from ._scope import Scope
from ._steps import Steps
from .v1 import job_pb2, job_set_pb2, services_pb2


class Plan(NamedTuple):
    """A complete job that has not been submitted yet."""

    experiment: str
    name: str
    spec: job_pb2.JobSpec
    sweep: job_pb2.ParameterSweep | None


class Created(NamedTuple):
    """A job, or the jobs of an array or a set."""

    name: str
    array_uid: str
    jobs: list[job_pb2.Job]

    @property
    def is_set(self) -> bool:
        """Whether the name is that of a set."""
        return any(job.array.set == self.name for job in self.jobs)


def run(config: Config, command: Command, options: Mapping[str, Any]) -> Steps[Created]:
    """See `Client.run`."""
    return (yield from submit((yield from plan_command(config, command, options, dry_run=False)), options))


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
    file = yield from read_job_file(source, experiment.partition("/experiments/")[0])
    if not file.HasField("spec"):
        return (yield from create_set(config, experiment, word(name, "name"), file.jobs, options))
    apply(file.spec, options)
    draft = Plan(experiment, word(name, "name"), file.spec, sweep_of(file.sweep if file.HasField("sweep") else None, options))
    return (yield from submit((yield from complete(config, draft, options, dry_run=False)), options))


def create_set(
    config: Config, experiment: str, name: str, jobs: Sequence[job_set_pb2.JobSetEntry], options: Mapping[str, Any]
) -> Steps[Created]:
    """Applies the arguments to every job of a set, and creates the set."""
    for option in options.keys() & {"params", *SWEEP_KEYS}:
        raise invalid(option, f"{NO_SWEEP} with set_params")
    # An iterator would be empty after the first job.
    options = {option: list(value) if isinstance(value, Iterator) else value for option, value in options.items()}
    for index, entry in enumerate(jobs):
        try:
            apply(entry.spec, options)
            yield from complete(config, Plan(experiment, name, entry.spec, None), options, dry_run=False)
        except InvalidArgumentError as error:
            error.args = (f"jobs[{index}]: {error}",)
            raise
    with_dependents = options.get("with_dependents")
    logins = registry_logins([entry.spec for entry in jobs], None, options)
    answer = yield job_set_pb2.CreateJobSetRequest(
        parent=experiment, job_id=name, jobs=jobs, with_dependents=with_dependents, registry_logins=logins
    )
    created = yield from members(answer.set, answer.uid)
    report(created, answer.warnings, [entry.spec for entry in jobs])
    return created


def get(config: Config, name: str, workspace: str | None, experiment: str | None) -> Steps[Created]:
    """See `Jobs.get`."""
    name = yield from Scope(config).job(name, workspace, experiment)
    try:
        return Created(name, "", [(yield services_pb2.GetJobRequest(name=name))])
    except NotFoundError:
        parent, _, short = name.rpartition("/jobs/")
        found: list[job_pb2.Job] = []
        request = services_pb2.ListJobsRequest(parent=parent, filter=f'name >= "{short}-" AND name < "{short}."', page_size=MAX_PAGE)
        with contextlib.suppress(NotFoundError, InvalidArgumentError, PermissionDeniedError):
            yield from each_job(request, found.append)
        for job in found:
            if job.array.uid and name == (job.array.set or place_of(job.name).rpartition("-")[0]):
                return Created(name, job.array.uid, newest_of_each_place(it for it in found if it.array.uid == job.array.uid))
        raise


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


def submit(plan: Plan, options: Mapping[str, Any]) -> Steps[Created]:
    """Creates the job or the array."""
    job, name = job_pb2.Job(spec=plan.spec), f"{plan.experiment}/jobs/{plan.name}"
    common: dict[str, Any] = {"parent": plan.experiment, "job_id": plan.name, "job": job, "with_dependents": options.get("with_dependents")}
    common["registry_logins"] = registry_logins([plan.spec], plan.sweep, options)
    if plan.sweep is None:
        answer = yield services_pb2.CreateJobRequest(**common)
        created = Created(answer.name, "", [answer])
    else:
        answer = yield services_pb2.CreateJobArrayRequest(**common, sweep=plan.sweep)
        name = place_of(answer.jobs[0]).rpartition("-")[0] if answer.jobs else name
        created = yield from members(name, answer.uid)
    report(created, answer.warnings, [plan.spec])
    return created


def members(name: str, uid: str) -> Steps[Created]:
    """Fetches the jobs of a new array or set."""
    return Created(name, uid, (yield from current_members(name, uid)))


def report(created: Created, warnings: Sequence[str], specs: Sequence[job_pb2.JobSpec]) -> None:
    """Warns about each reason why the new jobs cannot start, and about a lack of storage that was not requested."""
    for warning in warnings:
        warn(f"{created.name}: {warning}")
    if all(spec.output_storage != "none" for spec in specs) and any(job.spec.output_storage == "none" for job in created.jobs):
        warn("the job has no storage, so its files and logs stay on its node until the node needs the space")
