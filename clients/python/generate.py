"""Generates the protobuf modules, `trainyard/v1/*_pb2.py`, in a directory: `python3 generate.py src`.

Uses grpcio-tools if it is installed, otherwise `protoc`.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent


def protocol() -> Path:
    """Returns the directory of the .proto files: the copy in a source distribution, or the checkout's directory."""
    for folder in (HERE / "proto", HERE.parent.parent / "proto"):
        if (folder / "trainyard" / "v1").is_dir():
            return folder
    raise SystemExit(f"generate.py: no .proto files found near {HERE}; build in a checkout of Trainyard")


def files(folder: Path) -> list[Path]:
    """Returns the .proto files that clients need."""
    return sorted((folder / "trainyard" / "v1").glob("*.proto"))


def copy_protocol(into: Path) -> None:
    """Copies the .proto files into a source distribution."""
    source = protocol()
    for file in files(source):
        target = into / file.relative_to(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, target)


def generate(out: Path) -> None:
    """Writes the modules below `out`."""
    source = protocol()
    arguments = [f"--proto_path={source}", f"--python_out={out}", f"--pyi_out={out}"]
    names = [str(file) for file in files(source)]
    out.mkdir(parents=True, exist_ok=True)
    try:
        import grpc_tools
        from grpc_tools import protoc
    except ImportError:
        if shutil.which("protoc") is None:
            raise SystemExit("generate.py: install grpcio-tools (pip), or protobuf-compiler and libprotobuf-dev (apt)") from None
        status = subprocess.run(["protoc", *arguments, *names], check=False).returncode
    else:
        types = Path(grpc_tools.__file__).parent / "_proto"
        status = protoc.main(["protoc", f"--proto_path={types}", *arguments, *names])
    if status:
        raise SystemExit("generate.py: the protocol compiler failed")
    (out / "trainyard" / "v1" / "__init__.py").write_text('"""The generated protobuf messages."""\n')


if __name__ == "__main__":
    generate(Path(sys.argv[1]) if len(sys.argv) > 1 else HERE / "src")
