"""Client for Trainyard: submits training jobs, waits for them and reads their output.

>>> from trainyard import Client
>>> job = Client().run("python train.py", gpus=1)
>>> for text in job.logs():
...     print(text, end="")
>>> job.wait().exit_code
0
"""

from ._aio import AsyncClient, AsyncJob, AsyncJobs
from ._changes import Changes, Skipped
from ._client import Client
from ._config import Config
from ._errors import (
    AlreadyExistsError,
    FailedPreconditionError,
    InvalidArgumentError,
    JobFailedError,
    NotFoundError,
    PermissionDeniedError,
    QuotaExceededError,
    TrainyardError,
    UnauthenticatedError,
    UnavailableError,
)
from ._jobs import File, Job, Jobs

__all__ = [
    "AlreadyExistsError",
    "AsyncClient",
    "AsyncJob",
    "AsyncJobs",
    "Changes",
    "Client",
    "Config",
    "FailedPreconditionError",
    "File",
    "InvalidArgumentError",
    "Job",
    "JobFailedError",
    "Jobs",
    "NotFoundError",
    "PermissionDeniedError",
    "QuotaExceededError",
    "Skipped",
    "TrainyardError",
    "UnauthenticatedError",
    "UnavailableError",
]
