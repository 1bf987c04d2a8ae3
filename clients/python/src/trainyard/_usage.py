"""Reads usage reports and the usage history. The results are messages of the protocol."""

from __future__ import annotations

from datetime import datetime, timezone

from ._errors import invalid
from ._messages import warn
from ._steps import Steps
from .v1 import usage_pb2

GROUPINGS = {
    "workspace": usage_pb2.USAGE_GROUPING_WORKSPACE,
    "experiment": usage_pb2.USAGE_GROUPING_EXPERIMENT,
    "job": usage_pb2.USAGE_GROUPING_JOB,
    "user": usage_pb2.USAGE_GROUPING_USER,
    "gpu_model": usage_pb2.USAGE_GROUPING_GPU_MODEL,
    "month": usage_pb2.USAGE_GROUPING_MONTH,
}


def workspace_name(workspace: str | None) -> str:
    """Returns the resource name of a workspace, or an empty string for all workspaces."""
    return f"workspaces/{workspace.removeprefix('workspaces/')}" if workspace and workspace != "-" else ""


def set_period(
    request: usage_pb2.ReportUsageRequest | usage_pb2.GetUsageHistoryRequest, start: datetime | None, end: datetime | None
) -> None:
    """Sets the period of a request. A time without a time zone is in UTC."""
    if any(time and not time.tzinfo for time in (start, end)) and datetime.now().astimezone().utcoffset():
        warn("a time without a time zone is read as UTC; for local time, pass time.astimezone()")
    if start:
        request.start_time.FromDatetime(start)
    if end:
        request.end_time.FromDatetime(end)


def report(
    by: str, workspace: str | None, start: datetime | None, end: datetime | None, month: str | None
) -> Steps[list[usage_pb2.UsageRow]]:
    """See `Client.usage_report`."""
    grouping = GROUPINGS.get(by.replace("-", "_"))
    if grouping is None:
        raise invalid("by", f"must be one of {', '.join(GROUPINGS)}")
    if month is not None:
        if start or end:
            raise invalid("month", "cannot be combined with start or end")
        try:
            start = datetime.strptime(month, "%Y-%m").replace(tzinfo=timezone.utc)
            end = start.replace(year=start.year + start.month // 12, month=start.month % 12 + 1)
        except ValueError:
            raise invalid("month", "must be a year and a month, such as 2026-11") from None
    request = usage_pb2.ReportUsageRequest(group_by=grouping, parent=workspace_name(workspace))
    set_period(request, start, end)
    return list((yield request).rows)


def history(workspace: str | None, cluster: str | None, start: datetime | None, end: datetime | None) -> Steps[usage_pb2.UsageHistory]:
    """See `Client.usage_history`."""
    name = workspace_name(workspace)
    if cluster and "/" not in cluster and not name:
        raise invalid("cluster", "needs a workspace: pass workspace=, or the cluster's resource name")
    if cluster:
        name = cluster if "/" in cluster else f"{name}/clusters/{cluster}"
    request = usage_pb2.GetUsageHistoryRequest(name=name)
    set_period(request, start, end)
    response: usage_pb2.UsageHistory = yield request
    return response


def of_job(name: str) -> Steps[usage_pb2.JobUsage]:
    """See `Job.usage`."""
    response: usage_pb2.JobUsage = yield usage_pb2.GetJobUsageRequest(name=name)
    return response
