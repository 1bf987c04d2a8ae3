"""The read-only properties that `Job` and `AsyncJob` share."""

from __future__ import annotations

from ._metrics import Metric, metrics_of
from ._steps import Steps
from .v1 import job_pb2, services_pb2


class JobStatus:
    """The last fetched state of a job."""

    def __init__(self, message: job_pb2.Job) -> None:
        self.message = message
        """The complete `Job` message from the schedulers."""

    def __repr__(self) -> str:
        return f"<Job {self.name} {self.state}>"

    @property
    def name(self) -> str:
        """Resource name: `workspaces/W/experiments/E/jobs/J`."""
        return str(self.message.name)

    @property
    def id(self) -> str:
        """The last segment of the resource name."""
        return self.name.rpartition("/")[2]

    @property
    def short_name(self) -> str:
        """The name that leads to this job in its experiment. It has the job's number if `id` has been used again."""
        return str(self.message.short_name) or self.id

    @property
    def continued_by(self) -> str:
        """Resource name of the newest job that has taken over this job's files, or an empty text."""
        return str(self.message.continued_by)

    @property
    def state(self) -> str:
        """`queued`, `running`, `terminating`, `succeeded` or `failed`. A cancelled job is `failed`."""
        if self._is_late_replica():
            return "failed"
        name = job_pb2.ExecutionState.Name(self.message.execution_state)
        return str(name).replace("EXECUTION_STATE_", "").lower()

    @property
    def has_ended(self) -> bool:
        """Whether the job has succeeded or failed."""
        return self.state in ("succeeded", "failed")

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None if the job has not finished or was cancelled."""
        info = self.message.execution_info
        return int(info.exit_code) if info.HasField("exit_code") else None

    @property
    def error(self) -> str:
        """The job's error messages, starting with the original cause."""
        return "; ".join(error.message for error in self.message.execution_info.errors)

    @property
    def number(self) -> int:
        """The job's number, which is unique in the installation and is its ID in Slurm's commands. 0 if it has none."""
        return int(self.message.number)

    @property
    def user(self) -> str:
        """The user who created the job."""
        return str(self.message.user)

    @property
    def nodes(self) -> list[str]:
        """The nodes on which the job is running or last ran."""
        attempts = self.message.attempts
        return [node.node.rpartition("/")[2] for node in attempts[-1].nodes] if attempts else []

    @property
    def metrics(self) -> dict[str, Metric]:
        """The metrics that the job has printed, by name. Each is the last value, and also has `lowest` and `highest`."""
        return metrics_of(self.message)

    @property
    def params(self) -> dict[str, str]:
        """The job's parameters: its values of a sweep, and those of `set_params`."""
        variables = self.message.spec.environment_variables
        return {it.name.removeprefix("PARAM_"): it.value.replace("\\$", "$") for it in variables if it.name.startswith("PARAM_")}

    def _refresh(self) -> Steps[None]:
        self.message = yield services_pb2.GetJobRequest(name=self.name)

    def _is_late_replica(self) -> bool:
        """Whether the job crashed too late to restart, which does not fail its set."""
        return self.message.execution_state == job_pb2.EXECUTION_STATE_SUCCEEDED and any(
            error.code == "SetFinished" for error in self.message.execution_info.errors
        )

    def _was_stopped_with_set(self) -> bool:
        """Whether the job was cancelled only because another job of its set failed or was cancelled."""
        return bool(self.message.array.set) and any(
            error.code == "SetFailed" or error.code == "JobTerminated" and any(detail.name == "job" for detail in error.details)
            for error in self.message.execution_info.errors
        )

    def _attempt_number(self) -> int:
        """The number of the latest attempt, or 0 if the job has never started."""
        return int(self.message.attempts[-1].number) if self.message.attempts else 0

    def _has_attempt_ended(self, number: int) -> bool:
        latest = self._attempt_number()
        return self.has_ended or latest > number or latest == number and self.message.attempts[-1].phase == job_pb2.ATTEMPT_PHASE_ENDED
