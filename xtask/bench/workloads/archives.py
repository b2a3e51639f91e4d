"""Packs files of this machine for pip and npm, so that they install without a registry. Later calls reuse the results."""

import json
import sysconfig
import tarfile
import tempfile
import zipfile
from pathlib import Path

from . import trees

FILES_PER_NPM_PACKAGE = 10


def wheel(scratch: Path, count: int) -> Path:
    """A wheel with `count` modules of Python's standard library, which pip compiles."""
    path, source = scratch / f"modules-{count}-py3-none-any.whl", Path(sysconfig.get_path("stdlib"))
    if not path.exists():
        partial, info = path.with_suffix(".partial"), f"modules-{count}.dist-info"
        with zipfile.ZipFile(partial, "w", zipfile.ZIP_DEFLATED) as archive:
            for module in trees.choose(source, count, ".py"):
                archive.writestr(f"modules/{module.relative_to(source)}", module.read_bytes())
            archive.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: modules\nVersion: {count}\n")
            archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            archive.writestr(f"{info}/RECORD", "".join(f"{name},,\n" for name in [*archive.namelist(), f"{info}/RECORD"]))
        partial.rename(path)
    return path


def npm_project(scratch: Path, count: int) -> Path:
    """The package.json of a project whose dependencies are local tarballs, with `count` source files in all."""
    project = scratch / f"npm-{count}/package.json"
    if not project.exists():
        project.parent.mkdir(exist_ok=True)
        files, dependencies = trees.choose(trees.HEADERS, count), {}
        for first in range(0, count, FILES_PER_NPM_PACKAGE):
            name = f"package{first}"
            tarball = project.with_name(f"{name}.tgz")
            with tarfile.open(tarball, "w:gz", dereference=True) as archive, tempfile.NamedTemporaryFile("w") as manifest:
                print(json.dumps({"name": name, "version": "1.0.0"}), file=manifest, flush=True)
                archive.add(manifest.name, "package/package.json")
                for file in files[first : first + FILES_PER_NPM_PACKAGE]:
                    archive.add(file, f"package/lib/{file.relative_to(trees.HEADERS)}")
            dependencies[name] = f"file:{tarball}"
        project.write_text(json.dumps({"name": "project", "dependencies": dependencies}))
    return project
