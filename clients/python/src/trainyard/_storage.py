"""Connects a job to the storages of its workspace: mounts, `$TRAINYARD_OUTPUT` and the context.

The keys and shell commands are those that `trainyard run` generates, and a test compares them.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ._archive import Archive, pack
from ._errors import TrainyardError, invalid
from ._job_file import DEFAULT_ACCOUNT
from ._messages import warn, word
from ._needs import Search, script_formats
from ._options import pairs, secret_files
from ._redirect import IMPORT_HOOK, describe, needs_hook, redirect
from ._steps import Blocking, Steps
from ._upload import upload, write_problem
from .v1 import access_pb2, inside_pb2, job_pb2, services_pb2

OUTPUT, WORKDIR = "output", "workdir"
OUTPUT_MOUNT, CONTEXT_MOUNT = "trainyard-output", "trainyard-context"
MOUNT_ROOT = "$AZ_BATCHAI_JOB_MOUNT_ROOT"
SCRATCH = "$AZ_BATCHAI_JOB_TEMP_DIR"
PLACE, COPY = "$AZ_BATCHAI_JOB_TEMP/context", "$AZ_BATCHAI_JOB_TEMP/context.tar"
MAX_ARRAY_BYTES = 10 << 30
"""Bytes that the working directories of one array may take on the storage by default."""


class Storage(NamedTuple):
    """A storage binding or a file server."""

    name: str
    is_file_server: bool
    is_bucket: bool = False

    def mount(self, spec: job_pb2.JobSpec, at: str, *, reuse: str = "") -> str:
        """Mounts the storage, unless it is already mounted at `reuse`. Returns its path in the job."""
        volumes: Any = spec.mount_volumes.file_servers if self.is_file_server else spec.mount_volumes.azure_file_shares
        account, _, share = self.name.rpartition("/")
        url = f"https://{account or DEFAULT_ACCOUNT}.file.core.windows.net/{share}"
        volume = volumes.add(
            relative_mount_path=reuse, **({"file_server": {"id": self.name}} if self.is_file_server else {"azure_file_url": url})
        )
        if volume in volumes[:-1]:
            del volumes[-1]
            return f"{MOUNT_ROOT}/{reuse}"
        volume.relative_mount_path = at
        return f"{MOUNT_ROOT}/{at}"


class Storages:
    """Applies the arguments that depend on the storages of a workspace to one job."""

    def __init__(self, workspace: str, spec: job_pb2.JobSpec, options: Mapping[str, Any], *, dry_run: bool) -> None:
        self._workspace, self._spec, self._options, self._dry_run = workspace, spec, options, dry_run
        self._id = workspace.rpartition("/")[2]
        self._all: list[Storage] = []
        self._default: Storage | None = None

    def apply(self, sweep: job_pb2.ParameterSweep | None, *, needs_output: bool) -> Steps[None]:
        """`needs_output`: the job gets an output directory even without an argument that asks for one."""
        options = self._options
        needs_output = needs_output or "context" in options or "output_storage" in options
        for option in options.keys() & {"context_storage", "unpack_on"} if "context" not in options else ():
            raise invalid(option, "applies only to a job with a context")
        for text in script_formats(self._spec) if "context" not in options else ():
            warn(text)
        if not needs_output and "mounts" not in options:
            return
        workspace = yield services_pb2.GetWorkspaceRequest(name=self._workspace)
        page = yield services_pb2.ListFileServersRequest(parent=self._workspace)
        self._all = [Storage(it.share, False, it.remote.url.startswith(("s3:", "azure:"))) for it in workspace.storage_bindings]
        self._all += [Storage(it.name.rpartition("/")[2], True) for it in page.file_servers]
        named = workspace.default_storage if workspace.HasField("default_storage") else None
        self._default = next((it for it in self._all if named in (None, it.name)), None)
        self._add_mounts()
        if "context" in options:
            yield from self._add_context(sweep)
        elif needs_output:
            yield from self._add_output(None, is_undecided=named == "")

    def _named(self, name: str | None, option: str) -> Storage:
        """Returns the storage of that name, or the default."""
        for storage in self._all:
            if name == storage.name or (name is None and storage == self._default):
                return storage
        if name is None and self._all:
            raise invalid(option, f"workspace {self._id} has no default storage; pass context_storage={self._all[0].name!r}")
        bind = f"bind one with `trainyard workspace update -n {self._id} --bind-storage {name or 'files'}=hostPath:/DIRECTORY`"
        remedy = f"available: {', '.join(it.name for it in self._all)}" if self._all else bind
        raise invalid(option, f"workspace {self._id} has no storage{f' {name}' if name else ''}; {remedy}")

    def _user_directory(self) -> Steps[str]:
        """Returns the caller's private directory on any storage. The path is safe in a shell command."""
        user = (yield access_pb2.WhoAmIRequest()).user.name.rpartition("/")[2]
        if not re.fullmatch(r"[\w.@-]+", user, re.ASCII) or user in (".", ".."):
            raise TrainyardError(f"the user name {user!r} is not a valid directory name; upload files with `trainyard file put` instead")
        return f".trainyard/contexts/{user}"

    def _add_mounts(self) -> None:
        for number, (name, path) in enumerate(pairs(self._options.get("mounts"), ":", "mounts"), 1):
            path = word(path or "", "mounts")
            if not path.startswith("/") or ":" in path or not path.strip("/"):
                raise invalid("mounts", "expected STORAGE:/PATH, such as datasets:/data")
            mounted = self._named(name, "mounts").mount(self._spec, path.strip("/"))
            self._spec.input_directories.add(id=f"MOUNT_{number}", path=mounted, mount_path=f"/{path.strip('/')}")

    def _output_storage(self, of_context: Storage | None, *, is_undecided: bool) -> Steps[Storage | None]:
        """Returns a storage that jobs can write to. Without one, warns about what that means for the job."""
        wanted = self._options.get("output_storage", os.environ.get("TRAINYARD_OUTPUT_STORAGE") or True)
        if wanted is False:
            return None
        storage = (of_context or self._default) if wanted is True else self._named(wanted, "output_storage")
        if storage is None:
            result = "a job's files and logs stay on its node until the node needs the space"
            if is_undecided and len(self._all) == 1 and any(it.mount_path for it in self._spec.input_directories):
                storage = self._all[0]
                result = f"results and logs go to {storage.name}, which the job mounts; to avoid that, pass output_storage=False"
            if not self._dry_run:
                warn(f"workspace {self._id} has no {'default ' if self._all else ''}storage, so {result}")
            if storage is None:
                return None
        # The upload of the context tests its storage.
        if self._dry_run or storage == of_context:
            return storage
        start = inside_pb2.StorageStart(workspace=self._workspace, storage=storage.name, path=(yield from self._user_directory()))
        problem = yield Blocking(lambda schedulers: write_problem(schedulers, start))
        if not problem:
            return storage
        if wanted is not True:
            raise invalid("output_storage", f"cannot write to {storage.name}: {problem}; choose another storage, or pass False")
        warn(f"cannot write to the storage {storage.name} ({problem}), so the job's files and logs stay on its node; pass output_storage")
        return None

    def _add_output(self, of_context: Storage | None, *, is_undecided: bool = False) -> Steps[Storage | None]:
        """Gives the job `$TRAINYARD_OUTPUT`. Logs that would stay on the node go to the same storage, which is returned."""
        spec, storage = self._spec, None
        output = directory(spec, OUTPUT)
        if output is None:
            storage = yield from self._output_storage(of_context, is_undecided=is_undecided)
            prefix = storage.mount(spec, OUTPUT_MOUNT, reuse=OUTPUT_MOUNT) if storage else SCRATCH
            if spec.std_out_err_path_prefix == SCRATCH and "logs" not in self._options:
                spec.std_out_err_path_prefix = prefix
            output = spec.output_directories.add(id=OUTPUT, path_prefix=prefix, path_suffix="results")
        if all(it.name != "TRAINYARD_OUTPUT" for it in spec.environment_variables):
            # First, so that the job's other variables can refer to it.
            first = job_pb2.JobSpec(environment_variables=[{"name": "TRAINYARD_OUTPUT", "value": f"$AZ_BATCHAI_OUTPUT_{output.id}"}])
            spec.environment_variables.insert(0, first.environment_variables[0])
        return storage

    def _add_context(self, sweep: job_pb2.ParameterSweep | None) -> Steps[None]:
        spec, options = self._spec, self._options
        if spec.working_directory:
            raise invalid("context", "the job already has a working directory; remove that, or omit context")
        if options.get("unpack_on") not in (None, "storage", "node"):
            raise invalid("unpack_on", "write storage or node")
        storage = self._named(options.get("context_storage") or os.environ.get("TRAINYARD_CONTEXT_STORAGE") or None, "context")
        directory = Path(word(options["context"], "context")).expanduser()
        archive: Archive = yield Blocking(lambda _: pack(directory, secret_files(options), needs_hook=needs_hook(spec)))
        with archive.file:
            yield Blocking(lambda _: self._adapt(archive, sweep))
            output = yield from self._add_output(storage)
            path = f"{(yield from self._user_directory())}/{archive.digest.hex()}.tar"
            start = inside_pb2.StorageStart(workspace=self._workspace, storage=storage.name, path=path)
            start.write.size, start.write.sha256 = archive.size, archive.digest
            if not self._dry_run:
                if storage.is_bucket:
                    warn(f"{storage.name} is an object store, so all users of the workspace can read the context")
                yield Blocking(lambda schedulers: upload(schedulers, start, archive.file))
        unpack = unpack_command(storage.mount(spec, CONTEXT_MOUNT, reuse=OUTPUT_MOUNT), path, archive)
        prefix, own = self._lasting_prefix(archive.size * size_of(sweep)), spec.job_preparation.command_line.rstrip()
        if output and output.is_bucket and options.get("unpack_on") is None:
            prefix = None
            warn(
                f"other users could change the code on {output.name}, so each attempt gets a new copy on its node; "
                "write checkpoints to $TRAINYARD_OUTPUT, or pass unpack_on='storage'"
            )
        if prefix:
            spec.output_directories.add(id=WORKDIR, path_prefix=prefix, path_suffix="context")
            spec.job_preparation.command_line = shared_preparation(unpack, own)
        else:
            spec.job_preparation.command_line = f'mkdir -p "{PLACE}" && cd "{PLACE}" || exit\n{unpack}\n{own}'.rstrip()
        spec.working_directory = PLACE
        describe(spec, f"$AZ_BATCHAI_OUTPUT_{WORKDIR}" if prefix else PLACE, archive.contents, archive.revision, has_hook=archive.has_hook)

    def _adapt(self, archive: Archive, sweep: job_pb2.ParameterSweep | None) -> None:
        """Points the job's command at the context, and names what the context lacks. A dry run only warns."""
        redirect(self._spec, archive.contents, has_hook=archive.has_hook)
        found = Search(self._spec, sweep, archive.contents)
        if found.error and not self._dry_run:
            raise invalid("context", found.error)
        for text in filter(None, [*found.warnings.values(), found.error]):
            warn(f"context: {text}")

    def _lasting_prefix(self, total_bytes: int) -> str | None:
        """Returns the path prefix of a working directory that all nodes and attempts share, or None for a copy on each node."""
        output, place = directory(self._spec, OUTPUT), self._options.get("unpack_on")
        if not output or output.path_prefix.lstrip("${").startswith("AZ_BATCHAI_JOB_TEMP") or directory(self._spec, WORKDIR):
            return None
        if place is None and total_bytes > MAX_ARRAY_BYTES:
            warn(
                f"copies of the context would take {total_bytes // 10**9} GB on the storage, so each attempt gets a new copy on its node; "
                "write checkpoints to $TRAINYARD_OUTPUT, or pass unpack_on='storage'"
            )
            return None
        return None if place == "node" else output.path_prefix


def directory(spec: job_pb2.JobSpec, id: str) -> job_pb2.OutputDirectory | None:
    """Returns the job's output directory with this ID."""
    return next((it for it in spec.output_directories if it.id.lower() == id), None)


def size_of(sweep: job_pb2.ParameterSweep | None) -> int:
    """Returns the number of jobs that a valid sweep creates."""
    if sweep is None:
        return 1
    counts = [len(it.values) or it.count for it in sweep.parameters]
    by_mode = {job_pb2.SWEEP_MODE_RANDOM: sweep.samples, job_pb2.SWEEP_MODE_LIST: max(counts, default=1)}
    return by_mode.get(sweep.mode, math.prod(counts))


def unpack_command(root: str, path: str, archive: Archive) -> str:
    """Returns the shell commands that verify a private copy of the archive and unpack it into the current directory."""
    changed = f"the context {path} is not the archive that was submitted (SHA-256 mismatch); submit the job again"
    move = f"\nrm -rf ../{IMPORT_HOOK} && mv {IMPORT_HOOK} .. || exit" if archive.has_hook else ""
    return f"""head -c {archive.size} "{root}/{path}" >"{COPY}" || exit
[ "$(sha256sum <"{COPY}")" = '{archive.digest.hex()}  -' ] || {{ echo '{changed}' >&2; exit 1; }}
tar -xpof "{COPY}" && rm "{COPY}" || exit{move}"""


def shared_preparation(unpack: str, own: str) -> str:
    """Returns the job preparation for a working directory on the storage.

    The first node to create the attempt's lock unpacks the archive, unless an earlier attempt did, and runs the job's `own` preparation.
    The others wait for it.
    """
    own = f"(\n{own}\n) || exit\n" if own else ""
    return f"""ty_state="${{AZ_BATCHAI_OUTPUT_{WORKDIR}%/*}}/.context"; ty_lock="$ty_state/attempt-$TRAINYARD_ATTEMPT"
mkdir -p "$ty_state" && ln -sfn "$AZ_BATCHAI_OUTPUT_{WORKDIR}" "{PLACE}" && cd -P "{PLACE}" || exit
case "$AZ_BATCHAI_IS_CURRENT_NODE_MASTER $(df --output=fstype . 2>/dev/null)" in false*rclone) exit 0;; esac
if mkdir "$ty_lock" 2>/dev/null; then mkdir "$ty_lock/$TRAINYARD_NODE" || exit; fi
if [ ! -d "$ty_lock/$TRAINYARD_NODE" ]; then
until ls "$ty_lock" >/dev/null || exit; [ -e "$ty_lock/.done" ]; do sleep 0.2; done
elif [ ! -e "$ty_state/unpacked" ]; then
{unpack}
: >"$ty_state/unpacked" || exit
fi
{own}: >"$ty_lock/.done\""""
