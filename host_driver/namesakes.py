"""Let a user's project have packages with the same names as ours.

Python imports only the first package of a name, so a project's ``emulator/`` would hide ours, or
ours would hide it. This module joins both: the package runs the user's ``__init__`` and has the
modules of both folders. Programs without a namesake see no change.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

_MARKS = {
    "kvlane": "capsule.py",
    "dpu_agent": "segments/segment_log.py",
    "host_driver": "namesakes.py",
    "emulator": "nic/softnic.py",
    "kvlane_tools": "command_line/emulate.py",
}
"""Our packages, each with a file that tells another copy of it from a namesake."""
_ROOT = Path(__file__).resolve().parents[1]
_OURS = {
    # In a checkout one of them lies in a source root of its own.
    name: next(place for place in (_ROOT / name, _ROOT / "proto" / name) if place.is_dir())
    for name in _MARKS
    if (_ROOT / name).is_dir() or (_ROOT / "proto" / name).is_dir()
}


def without_namesakes(path: Iterable[str]) -> Iterator[str]:
    """Yield the entries of an import path that hide none of our packages."""
    for entry in path:
        if not any(_code(place) for name in _OURS for place in _theirs(name, [entry])):
            yield entry


def join_namesakes() -> None:
    """Have imports find our modules beside those of namesakes, in any order of imports."""
    joined = {name: found for name in _OURS if (found := _theirs(name, sys.path))}
    if not joined:
        return
    for name, theirs in joined.items():
        _warn_of_equal_modules(name, theirs)
        if name in sys.modules:
            _extend(sys.modules[name], [*theirs, _OURS[name]])
    sys.meta_path.insert(0, _Joined(joined))


def _theirs(name: str, path: Iterable[str]) -> list[Path]:
    """Folders and files of that name on a path that are not ours."""
    # Unlike Path, os.path takes a folder that may not be searched for an empty one, as imports do.
    kinds = ((name, os.path.isdir), (f"{name}.py", os.path.isfile))
    places = [Path(at, last) for at in path for last, is_kind in kinds if is_kind(Path(at, last))]
    return [p.absolute() for p in places if not os.path.exists(p / _MARKS[name])]


def _code(place: Path) -> Path | None:
    """The file that runs when the package or module there is imported; a mere folder has none."""
    file = place if place.is_file() else place / "__init__.py"
    return file if file.is_file() else None


def _is_running(file: Path) -> bool:
    """Whether a file is the program itself, which an import would run a second time."""
    mains = (sys.modules.get(name) for name in ("__main__", "__mp_main__"))
    return any(Path(getattr(main, "__file__", "")).resolve() == file.resolve() for main in mains)


class _Joined(MetaPathFinder):
    """Finds a package of ours with its namesakes."""

    def __init__(self, theirs: dict[str, list[Path]]) -> None:
        self._theirs = theirs

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,  # noqa: ARG002 - the import system passes it
    ) -> ModuleSpec | None:
        """The package, with the folders of both."""
        if path is not None or fullname not in self._theirs:
            return None
        places = [*self._theirs[fullname], _OURS[fullname]]
        code = next(file for file in map(_code, places) if file and not _is_running(file))
        folders = [str(place) for place in places if place.is_dir()]
        return spec_from_file_location(fullname, code, submodule_search_locations=folders)


def _extend(module: ModuleType, places: Iterable[Path]) -> None:
    """Let an imported package or module have the modules of these folders too."""
    folders = list(getattr(module, "__path__", []))
    folders += [str(p) for p in places if p.is_dir() and str(p) not in folders]
    module.__path__ = folders
    if module.__spec__ is not None:
        module.__spec__.submodule_search_locations = folders


def _warn_of_equal_modules(name: str, theirs: Iterable[Path]) -> None:
    ours = {place.stem for place in _OURS[name].iterdir() if not place.name.startswith("__")}
    for folder in filter(Path.is_dir, theirs):
        for place in folder.iterdir():
            if place.stem in ours and (place.suffix == ".py" or (place / "__init__.py").is_file()):
                warnings.warn(
                    f"{place} hides kvlane's module {name}.{place.stem}; rename it", stacklevel=2
                )


join_namesakes()
