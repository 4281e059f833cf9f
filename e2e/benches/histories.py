#!/usr/bin/env python3
"""Measures patches between releases of real programs: e2e/benches/histories.py [NAME...]

Each history is three releases of the layer that a usual Dockerfile makes of a program and its dependencies. Buildah builds it,
and compresses with pgzip. The same tar is also compressed with Go's gzip, as Docker and BuildKit do. The layers stay in
DARNER_HISTORIES, else in target/histories. Needs root, uv, npm, Maven, Go and Buildah, on Debian 12.

This file also makes the images of several layers that sites.py pulls.
"""

import json
import os
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
PLACE = Path(os.environ.get("DARNER_HISTORIES", REPOSITORY / "target/histories")).resolve()
# A monthly rebuild takes the newest release of each package on that day.
DAYS = ("2025-01-15", "2025-02-15", "2025-03-15")
COMPRESSORS = ("gzip", "pgzip")
GO_GZIP = """package main
import ("bufio"; "compress/gzip"; "io"; "os")
func main() {
    out := bufio.NewWriter(os.Stdout)
    packed := gzip.NewWriter(out)
    if _, err := io.Copy(packed, os.Stdin); err != nil || packed.Close() != nil || out.Flush() != nil { os.Exit(1) }
}
"""

# Installs the release with this number into a directory.
Installer = Callable[[int, Path], None]


def run(*words: str | Path, cwd: Path = PLACE, **variables: str) -> str:
    environment = os.environ | variables
    return subprocess.run(words, cwd=cwd, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def python(*requirements: str) -> Installer:
    def install(release: int, into: Path) -> None:
        options = ("--quiet", "--link-mode=copy", "--compile-bytecode", f"--exclude-newer={DAYS[release]}")
        run("uv", "pip", "install", *options, f"--python={sys.executable}", f"--target={into}", *requirements)

    return install


def npm(package: str) -> Installer:
    def install(release: int, into: Path) -> None:
        options = ("--silent", "--ignore-scripts", "--no-audit", "--omit=dev", f"--before={DAYS[release]}")
        run("npm", "install", *options, "--prefix", into, package)

    return install


def jar(artifact: str, *versions: str) -> Installer:
    def install(release: int, into: Path) -> None:
        run("mvn", "-q", "dependency:copy", f"-Dartifact={artifact}:{versions[release]}", f"-DoutputDirectory={into}")

    return install


def jars(group: str, artifact: str, *versions: str) -> Installer:
    """The artifact and each of its dependencies, as separate files."""

    def install(release: int, into: Path) -> None:
        project = PLACE / "pom.xml"
        project.write_text(f"""<project><modelVersion>4.0.0</modelVersion>
            <groupId>bench</groupId><artifactId>bench</artifactId><version>1</version>
            <dependencies><dependency>
                <groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{versions[release]}</version>
            </dependency></dependencies></project>""")
        run("mvn", "-q", "-f", project, "dependency:copy-dependencies", f"-DoutputDirectory={into}")

    return install


def go(program: str, *versions: str) -> Installer:
    def install(release: int, into: Path) -> None:
        flags = ("-trimpath", "-ldflags=-s -w")
        run("go", "install", *flags, f"{program}@{versions[release]}", GOBIN=str(into), CGO_ENABLED="0")

    return install


def debian(package: str, *libraries: str) -> Installer:
    """The point release, then the package's security update, then those of its libraries."""

    def install(release: int, into: Path) -> None:
        main = package if release > 0 else f"{package}/bookworm"
        run(
            "apt-get", "-qq", "download", main, *(it if release > 1 else f"{it}/bookworm" for it in libraries), cwd=into
        )
        for archive in list(into.glob("*.deb")):
            run("dpkg", "--extract", archive, into)
            archive.unlink()

    return install


HISTORIES = {
    "django": python("django", "djangorestframework", "gunicorn", "psycopg[binary]"),
    "awscli": python("awscli"),
    "fastapi": python("fastapi[standard]", "sqlalchemy"),
    "mkdocs": python("mkdocs-material"),
    "eslint": npm("eslint"),
    "node-red": npm("node-red"),
    "wiremock": jar("org.wiremock:wiremock-standalone", "3.11.0", "3.12.0", "3.12.1"),
    "openapi-generator": jar("org.openapitools:openapi-generator-cli", "7.10.0", "7.11.0", "7.12.0"),
    "yq": go("github.com/mikefarah/yq/v4", "v4.44.5", "v4.44.6", "v4.45.1"),
    "fzf": go("github.com/junegunn/fzf", "v0.58.0", "v0.59.0", "v0.60.0"),
    "postgresql": debian("postgresql-15", "libpq5", "libssl3", "libxml2", "libicu72"),
    "openjdk": debian("openjdk-17-jre-headless", "libnss3", "libfreetype6", "libssl3"),
}
BASES = {
    "debian": debian("libc6", "libssl3", "zlib1g", "dash"),
    "python": debian("python3.11-minimal", "libpython3.11-minimal", "libpython3.11-stdlib"),
    "node": debian("nodejs", "libnode108", "libuv1"),
    "java": debian("openjdk-17-jre-headless"),
}


@dataclass(frozen=True)
class Image:
    """Has four layers: Debian's libraries, the language's runtime, the dependencies, and the program."""

    language: str
    install: Installer
    # A pattern for the installed paths that belong in the program's layer.
    program: str
    # The second release also takes the security updates of the first two layers.
    updates_base: bool = False


IMAGES = {
    "django": Image("python", HISTORIES["django"], "[Dd]jango*", updates_base=True),
    "awscli": Image("python", HISTORIES["awscli"], "awscli*"),
    "fastapi": Image("python", HISTORIES["fastapi"], "fastapi*"),
    "node-red": Image("node", HISTORIES["node-red"], "node_modules/*node-red"),
    "wiremock": Image("java", jars("org.wiremock", "wiremock", "3.11.0", "3.12.0"), "wiremock-*"),
}


def compress(into: Path, *command: str | Path) -> None:
    """Compresses the command's output with Go's gzip. An interrupted run leaves no partial layer."""
    if not (PLACE / "go-gzip").exists():
        (PLACE / "go-gzip.go").write_text(GO_GZIP)
        run("go", "build", "go-gzip.go")
    run("bash", "-o", "pipefail", "-c", '"$@" | ./go-gzip >partial', "bash", *command)
    (PLACE / "partial").rename(into)


def image_layers(name: str, release: int) -> list[Path]:
    """Returns the layers of release 0 or 1, and makes those that are missing."""
    image, work = IMAGES[name], PLACE / "work"

    def install(installer: Installer, number: int, into: Path) -> None:
        shutil.rmtree(work, ignore_errors=True)
        into.mkdir(parents=True)
        installer(number, into)

    def pack(folder: Path, into: Path) -> None:
        compress(into, "tar", "--create", "--sort=name", "--numeric-owner", f"--directory={folder}", ".")
        shutil.rmtree(folder)

    base_release = 2 if release and image.updates_base else 0
    bases = {it: layer(f"base-{it}", base_release, "gzip") for it in ("debian", image.language)}
    for base, file in bases.items():
        if not file.exists():
            install(BASES[base], base_release, work)
            pack(work, file)
    dependencies, program = (layer(f"{name}-{part}", release, "gzip") for part in ("dependencies", "program"))
    if not (dependencies.exists() and program.exists()):
        installed = work / "dependencies/app"
        install(image.install, release, installed)
        for path in list(installed.glob(image.program)):
            os.renames(path, work / "program/app" / path.relative_to(installed))
        pack(work / "dependencies", dependencies)
        pack(work / "program", program)
    return [*bases.values(), dependencies, program]


def layer(name: str, release: int, compressor: str) -> Path:
    return PLACE / f"{name}-{release}.{compressor}"


def build(name: str, release: int, install: Installer) -> None:
    work = PLACE / "work"
    shutil.rmtree(work, ignore_errors=True)
    (work / "context/app").mkdir(parents=True)
    install(release, work / "context/app")
    (work / "context/Containerfile").write_text("FROM scratch\nCOPY app /app\n")
    storage = ("--storage-driver=vfs", f"--root={work}/storage", f"--runroot={work}/run")
    output = ("--disable-compression=false", f"--tag=oci:{work}/image")
    run("buildah", *storage, "build", "--quiet", "--isolation=chroot", *output, work / "context")
    largest = max((work / "image/blobs/sha256").iterdir(), key=lambda blob: blob.stat().st_size)
    compress(layer(name, release, "gzip"), "gzip", "-dc", largest)
    largest.rename(layer(name, release, "pgzip"))
    shutil.rmtree(work)


def share_program() -> str:
    command = ("cargo", "build", "--release", "--locked", "--package=darner-patch", "--example=share")
    messages = map(json.loads, run(*command, "--message-format=json", cwd=REPOSITORY).splitlines())
    return next(it["executable"] for it in messages if it.get("executable"))


def main() -> None:
    names = sys.argv[1:] or list(HISTORIES)
    if not set(names) <= set(HISTORIES):
        sys.exit(f"{__doc__}\nNames: {', '.join(HISTORIES)}")
    for name in names:
        for release in range(len(DAYS)):
            if not layer(name, release, "pgzip").exists():
                build(name, release, HISTORIES[name])
    program = os.environ.get("DARNER_SHARE") or share_program()
    shares: dict[str, list[float]] = {compressor: [] for compressor in COMPRESSORS}
    totals = [0.0] * 4
    print("| history | MB | % with Go's gzip | % with pgzip |\n|---|--:|--:|--:|")
    for name in names:
        cells = []
        for compressor in COMPRESSORS:
            pairs = [(layer(name, it, compressor), layer(name, it + 1, compressor)) for it in (0, 1)]
            figures = [[float(word) for word in run(program, *pair).split()] for pair in pairs]
            sums = [sum(column) for column in zip(*figures, strict=True)]
            totals = [total + it for total, it in zip(totals, sums, strict=True)]
            cells.append("; ".join(f"{100 * it[1] / it[0]:.1f}" for it in figures))
            shares[compressor].append(100 * sums[1] / sums[0])
        print(f"| {name} | {layer(name, 1, 'gzip').stat().st_size / 1e6:.0f} | {' | '.join(cells)} |", flush=True)
    print(f"| median | | {' | '.join(f'{statistics.median(it):.1f}' for it in shares.values())} |")
    making, rebuilding = (seconds / totals[0] * 1e9 for seconds in totals[2:])
    print(f"\nSeconds for each GB: {making:.0f} to make a patch, {rebuilding:.0f} to rebuild the layer.")


if __name__ == "__main__":
    main()
