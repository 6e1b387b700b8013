"""Compiles the modules that `spillway.broker.native` names with mypyc. Does nothing if they are up to date.

Needs pip, setuptools, the broker's dependencies, a C compiler and Python's headers. CC and CFLAGS count as usual. It installs mypy below
build/, as requirements/native.txt pins it, unless that version is there already.
"""
from __future__ import annotations

import argparse
import fcntl
import importlib.metadata
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
ROOTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["dev-mode-dirs"]
WORK = Path("build/native")

sys.path[:0] = [str(ROOT / root) for root in ROOTS]
from spillway.broker import native  # noqa: E402

COMPILER = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
HEADERS = Path(sysconfig.get_path("include"))
# Without interposition, the modules call each other directly and not through a table.
FLAGS = ["-fPIC", "-fwrapv", "-DNDEBUG", "-fno-semantic-interposition", "-fno-plt", "-Wno-error"]
LINK_FLAGS = ["-bundle", "-undefined", "dynamic_lookup"] if sys.platform == "darwin" else ["-shared", "-Wl,-Bsymbolic"]


def missing() -> str:
    """Returns what this machine lacks to compile, or ""."""
    if shutil.which(COMPILER[0]) is None:
        return f"there is no C compiler {COMPILER[0]!r}; on Debian: apt-get install gcc python3-dev"
    if not (HEADERS / "Python.h").exists():
        return f"Python's headers are not in {HEADERS}; on Debian: apt-get install python3-dev"
    return ""


def build() -> None:
    """Makes the libraries, and puts them in place all at once. Nodes that run keep those that they have loaded."""
    install_tools()
    from mypyc.build import mypycify

    stamp = native.stamp()
    out = WORK / "out"
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir()

    files = [f"{name.split('.')[1]}/{name.replace('.', '/')}.py" for name in native.MODULES]
    libraries = mypycify(["--config-file", "pyproject.toml", "--cache-dir", str(WORK / "types"), *files], opt_level="2", debug_level="0",
                         multi_file=True, group_name=native.GROUP, target_dir=str(WORK))
    with ThreadPoolExecutor(os.cpu_count()) as threads:  # setuptools would compile one file after the other
        objects = [[threads.submit(compile_c, source, library) for source in library.sources] for library in libraries]
        for library, parts in zip(libraries, objects, strict=True):
            subprocess.run([*COMPILER, *LINK_FLAGS, *(part.result() for part in parts), "-o", out / native.file_of(library.name)],
                           check=True)

    (out / native.STAMP).write_text(stamp)
    shutil.rmtree(native.FOLDER, ignore_errors=True)
    shutil.move(out, native.FOLDER)


def install_tools() -> None:
    """Makes the pinned mypy importable. It stays out of the environment, which a node or another installation may be using."""
    pins, tools = Path("requirements/native.txt"), (WORK / f"tools-{sys.implementation.cache_tag}").resolve()
    if all(version_of(name) == pinned for name, pinned in re.findall(r"^([\w.-]+)==(\S+)", pins.read_text(), re.MULTILINE)):
        return  # as in the build of a wheel
    installed = tools / pins.name
    if not installed.exists() or installed.read_text() != pins.read_text():
        shutil.rmtree(tools, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-compile", "--no-deps",
                        "--require-hashes", "--only-binary", ":all:", "--target", tools, "-r", pins], check=True)
        shutil.copy(pins, installed)
    sys.path.insert(len(ROOTS) + 1, str(tools))


def version_of(package: str) -> str:
    """Returns the version of a package; "" if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def compile_c(source: str, library: Any) -> str:
    """Compiles one C file of a library, and returns the name of its object file."""
    made = source + ".o"
    subprocess.run([*COMPILER, *library.extra_compile_args, *FLAGS, *shlex.split(os.environ.get("CFLAGS", "")),
                    *(f"-I{folder}" for folder in (*library.include_dirs, HEADERS)), "-c", source, "-o", made], check=True)
    return made


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compile nothing; the exit code is 0 if the libraries are up to date")
    parser.add_argument("--if-possible", action="store_true", help=f"do nothing without a compiler, or if {native.VARIABLE} is 0")
    parser.add_argument("--wanted", action="store_true", help="compile nothing; the exit code is 0 if --if-possible would")
    arguments = parser.parse_args()
    if arguments.wanted:
        return 0 if os.environ.get(native.VARIABLE) != "0" and not missing() and native.unfit() else 1
    if arguments.check:
        return 1 if native.unfit() else 0
    if arguments.if_possible and os.environ.get(native.VARIABLE) == "0":
        return 0

    os.chdir(ROOT)
    WORK.mkdir(parents=True, exist_ok=True)
    with (WORK / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not native.unfit():
            return 0
        if why := missing():
            print(f"Spillway cannot be compiled: {why}", file=sys.stderr)
            return 0 if arguments.if_possible else 1
        print("Compiling, which takes a minute or two ...", flush=True)
        began = time.monotonic()
        build()
    print(f"Compiled {len(native.MODULES)} modules in {time.monotonic() - began:.0f} s. Nodes use them from their next start on.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
