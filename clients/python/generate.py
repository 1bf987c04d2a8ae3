"""Generates the protobuf modules, `trainyard/v1/*_pb2.py`, in a directory: `python3 generate.py src`.

Uses grpcio-tools if it is installed, otherwise `protoc`. The compiler supplies only descriptors and type stubs. Its own modules would
refuse to load with a protobuf release older than the compiler, so they are written from a template that all supported releases load.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

HERE = Path(__file__).resolve().parent
MODULE = """# Generated from {source}. Do not edit.
{imports}from google.protobuf import descriptor_pool as _pool
from google.protobuf.internal import builder as _builder

DESCRIPTOR = _pool.Default().AddSerializedFile({descriptor!r})
_builder.BuildMessageAndEnumDescriptors(DESCRIPTOR, globals())
_builder.BuildTopDescriptorsAndMessages(DESCRIPTOR, {module!r}, globals())
"""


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


def compile_protocol(arguments: list[str]) -> None:
    """Runs the protocol compiler."""
    try:
        import grpc_tools
        from grpc_tools import protoc
    except ImportError:
        if shutil.which("protoc") is None:
            raise SystemExit("generate.py: install grpcio-tools (pip), or protobuf-compiler and libprotobuf-dev (apt)") from None
        status = subprocess.run(["protoc", *arguments], check=False).returncode
    else:
        types = Path(grpc_tools.__file__).parent / "_proto"
        status = protoc.main(["protoc", f"--proto_path={types}", *arguments])
    if status:
        raise SystemExit("generate.py: the protocol compiler failed")


def module_of(file: str) -> str:
    """Returns the name of the module for a .proto file."""
    return file.removesuffix(".proto").replace("/", ".") + "_pb2"


def generate(out: Path) -> None:
    """Writes the modules below `out`."""
    source = protocol()
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        compiled = Path(scratch) / "descriptors"
        compile_protocol([f"--proto_path={source}", f"--descriptor_set_out={compiled}", f"--pyi_out={out}", *map(str, files(source))])
        descriptors = FileDescriptorSet.FromString(compiled.read_bytes())
    for file in descriptors.file:
        imports = "".join(f"import {module_of(name)}\n" for name in file.dependency)
        text = MODULE.format(source=file.name, imports=imports, descriptor=file.SerializeToString(), module=module_of(file.name))
        (out / file.name.replace(".proto", "_pb2.py")).write_text(text)
    (out / "trainyard" / "v1" / "__init__.py").write_text('"""The generated protobuf messages."""\n')


if __name__ == "__main__":
    generate(Path(sys.argv[1]) if len(sys.argv) > 1 else HERE / "src")
