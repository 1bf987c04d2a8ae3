"""Makes a job import its context instead of the directory that the context was copied from.

Both clients send this file with the context, as `sitecustomize` on the job's PYTHONPATH. It therefore works in whichever environment the
job activates, and never changes that environment. It must run on Python 3.6 and import little, because every interpreter loads it.
"""

import os
import sys
from importlib import machinery, util

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

HERE = os.path.dirname(os.path.abspath(__file__))
COPY, SOURCE = os.environ.get("TRAINYARD_CONTEXT", ""), os.environ.get("TRAINYARD_CONTEXT_SOURCE", "")
LOADERS: "Any" = [
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
]


def below(path: str, top: str) -> "str | None":
    """Returns the path relative to `top`, or None if it is elsewhere."""
    for resolve in (os.path.abspath, os.path.realpath):
        # The source is canonical, and may be on a storage that the job must not wait for.
        own, above = resolve(path), top if top == SOURCE else resolve(top)
        if (own + "/").startswith(above + "/"):
            return os.path.relpath(own, above)
    return None


def in_source(path: str) -> "str | None":
    """Returns the path relative to the source. An environment or a storage in that directory is not part of the source."""
    relative = below(path, SOURCE)
    if relative is None or below(path, os.path.dirname(COPY)) or "site-packages" in relative.split("/"):
        return None
    return None if below(path, os.path.dirname(os.__file__)) else relative


def redirect(path: str) -> str:
    """Returns the copy of a file, directory or module in the source. Any other path is unchanged."""
    for relative in filter(None, (in_source(path), in_source(os.path.realpath(path)))):
        copy = os.path.normpath(os.path.join(COPY, relative))
        if os.path.exists(copy) or os.path.exists(copy + ".py"):
            return copy
    return path


def lines(path: str) -> "list[str]":
    """Returns the lines of a file, or none if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).splitlines()
    except OSError:
        return []


def is_own(path: str) -> bool:
    """Whether the path and all above it belong to this account or root. On a node, another user may have created the source's path."""
    return os.lstat(path).st_uid in (0, os.geteuid()) and (path == "/" or is_own(os.path.dirname(path)))


def announce(spec: machinery.ModuleSpec) -> None:
    """Says that a module comes from the source."""
    print(f"trainyard: warning: {spec.name} is not in the context, so the job imports {spec.origin} as it is now", file=sys.stderr)


def is_from_other_checkout(name: str, origin: str) -> bool:
    """Whether a package of the context is imported from elsewhere, as when an editable install points to another git worktree."""
    if "-packages/" in origin or origin.startswith(os.path.dirname(os.__file__)) or below(origin, COPY):
        return False
    return any(os.path.exists(os.path.join(COPY, root, name, "__init__.py")) for root in ("", "src"))


def find_directory(path: str) -> machinery.FileFinder:
    """The path hook. `sys.path` keeps its entries, so that the ignored metadata of a package is still found."""
    copy = redirect(path)
    if copy == path or not os.path.isdir(copy):
        raise ImportError(path)
    return machinery.FileFinder(copy, *LOADERS)


class EditableFinder:
    """Corrects what is found through symbolic links, or by the finders of editable installs."""

    def __init__(self) -> None:
        self.finders = [finder for finder in sys.meta_path if finder is machinery.PathFinder or "editable" in finder.__module__]
        self.packages: set[str] = set()

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "machinery.ModuleSpec | None":
        """Returns None, which leaves the module to the other finders, unless they would find it in the source."""
        if name in sys.builtin_module_names or path is not None and name.partition(".")[0] not in self.packages:
            return None
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in self.finders)), None)
        if spec is None:
            return None
        if not spec.origin or not os.path.isabs(spec.origin):
            # The modules of a namespace package can be anywhere.
            self.packages.add(name)
            return None
        copy = redirect(spec.origin)
        if copy == spec.origin:
            if in_source(copy):
                announce(spec)
            elif is_from_other_checkout(name, copy):
                print(f"trainyard: warning: the job imports {copy} as it is now, and not the context's {name}", file=sys.stderr)
            return None
        self.packages.add(name)
        found = util.spec_from_file_location(name, copy)
        if found and found.submodule_search_locations:
            # Some build backends keep the compiled modules of a package in another directory.
            found.submodule_search_locations += [other for other in spec.submodule_search_locations or [] if not in_source(other)]
        return found


class LeftOutFinder:
    """The last finder. It finds the ignored modules that existed at submission, such as compiled extensions, in the source."""

    def __init__(self) -> None:
        self.files = set(lines(os.path.join(HERE, "left-out")))
        self.names = {os.path.basename(file).partition(".")[0] for file in self.files}

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "machinery.ModuleSpec | None":
        """Searches the directories of the source that correspond to `path`."""
        if name.rpartition(".")[2] not in self.names:
            return None
        directories = [entry for entry in path or sys.path if isinstance(entry, str)]
        for relative in filter(None, (below(redirect(directory), COPY) for directory in directories)):
            directory = os.path.normpath(os.path.join(SOURCE, relative))
            spec = machinery.FileFinder(directory, *LOADERS).find_spec(name)
            found = spec and (spec.origin or os.path.join(directory, name.rpartition(".")[2]))
            if spec and found and self.files & {below(found, SOURCE), below(os.path.dirname(found), SOURCE)}:
                if not is_own(found):
                    raise ImportError(f"{found} is not in the context, and another account could replace it; send it with .trainyardignore")
                announce(spec)
                return spec
        return None


def repair_path() -> None:
    """Gives `sys.path` the entries that it would have on a node that sees the source, without this file."""
    variable, here = os.environ.get("PYTHONPATH", ""), os.getcwd()
    # The node has no PYTHONPATH to append, and Python takes the empty entry for the current directory.
    if variable.endswith(os.path.basename(HERE) + ":"):
        os.environ["PYTHONPATH"] = variable[:-1]
        if here in sys.path and here not in map(os.path.abspath, variable[:-1].split(":")):
            sys.path.remove(here)
    for site in [entry for entry in sys.path if entry.endswith("-packages") and os.access(entry, os.R_OK)]:
        for name in sorted(name for name in os.listdir(site) if name.endswith(".pth")):
            for line in lines(os.path.join(site, name)):
                entry = os.path.normpath(os.path.join(site, line.rstrip()))
                if entry not in sys.path and (entry == here or redirect(entry) != entry):
                    sys.path.append(entry)


def redirect_tables() -> None:
    """Changes the tables of the finders of setuptools and of the package `editables`, which fail if the source has moved."""
    tables = [getattr(module, "MAPPING", {}) for name, module in sys.modules.items() if name.startswith("__editable__")]
    tables += [getattr(finder, "_redirections", {}) for finder in sys.meta_path if finder.__module__.startswith("editables.")]
    for table in tables:
        table.update({name: redirect(path) for name, path in table.items()})


def run_hidden_module() -> None:
    """Runs the `sitecustomize` that this file hides, if there is one."""
    others = [entry for entry in sys.path if os.path.basename(entry) != os.path.basename(HERE)]
    spec = machinery.PathFinder.find_spec(__name__, others)
    if spec and spec.loader:
        sys.modules["_trainyard_context"] = sys.modules[__name__]
        sys.modules[__name__] = util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[__name__])


if __name__ == "sitecustomize":
    if COPY and SOURCE:
        repair_path()
        redirect_tables()
        sys.path_hooks.insert(0, find_directory)
        sys.path_importer_cache.clear()
        sys.meta_path[:] = [EditableFinder(), *sys.meta_path, LeftOutFinder()]
    run_hidden_module()
