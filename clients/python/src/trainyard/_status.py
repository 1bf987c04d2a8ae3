"""The read-only properties that `Job` and `AsyncJob` share."""

from __future__ import annotations

from .v1 import job_pb2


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
        """The short name: the last segment of the resource name."""
        return self.name.rpartition("/")[2]

    @property
    def state(self) -> str:
        """`queued`, `running`, `terminating`, `succeeded` or `failed`."""
        name = job_pb2.ExecutionState.Name(self.message.execution_state)
        return str(name).replace("EXECUTION_STATE_", "").lower()

    @property
    def has_ended(self) -> bool:
        """Whether the job has succeeded or failed."""
        return self.state in ("succeeded", "failed")

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None if the job has not finished or was terminated."""
        info = self.message.execution_info
        return int(info.exit_code) if info.HasField("exit_code") else None

    @property
    def error(self) -> str:
        """The job's error messages, starting with the original cause."""
        return "; ".join(error.message for error in self.message.execution_info.errors)

    @property
    def user(self) -> str:
        """The user who created the job."""
        return str(self.message.user)

    @property
    def nodes(self) -> list[str]:
        """The nodes on which the job is running or last ran."""
        attempts = self.message.attempts
        return [node.node.rpartition("/")[2] for node in attempts[-1].nodes] if attempts else []
