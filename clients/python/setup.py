"""Builds the package: generates the protobuf modules and determines the version."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.sdist import sdist

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))

import generate  # noqa: E402


def version() -> str:
    """Returns Trainyard's version: from Cargo.toml in a checkout, otherwise from the source distribution's metadata."""
    manifest = HERE.parent.parent / "Cargo.toml"
    if manifest.is_file():
        found = re.search(r'^version = "(.+)"', manifest.read_text(), re.MULTILINE)
        if found:
            return found.group(1)
    known = re.search(r"^Version: (.+)", (HERE / "PKG-INFO").read_text(), re.MULTILINE)
    if not known:
        raise SystemExit("setup.py: found no version in Cargo.toml or PKG-INFO")
    return known.group(1)


class Archive(sdist):
    """Includes the .proto files, because a source distribution is built without a checkout."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        generate.copy_protocol(Path(base_dir) / "proto")


# Generate first: setuptools discovers packages before it runs any build step.
generate.generate(HERE / "src")
setup(
    version=version(),
    cmdclass={"sdist": Archive},
)
