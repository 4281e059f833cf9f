"""Writes Darner's licence, and the notices of what is linked into the program. cargo-about gathers the texts."""

import argparse
import json
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

WORKSPACE = Path(__file__).parents[2]
HEADING = """Darner contains the following software. The source of each crate is published under its name and version in Rust's
package registry. Rust's standard library is used under the Apache License 2.0.
"""


def gathered(cargo_about: Path) -> dict[str, Any]:
    """cargo-about's report, for the licences and systems that cargo-deny allows."""
    policy = tomllib.loads((WORKSPACE / ".cargo/deny.toml").read_text())
    exceptions = [name for exception in policy["licenses"]["exceptions"] for name in exception["allow"]]
    settings = {
        "accepted": policy["licenses"]["allow"] + exceptions,
        "targets": policy["graph"]["targets"],
        "ignore-build-dependencies": True,
        "ignore-dev-dependencies": True,
        # Searching all files of all crates for licence texts takes minutes.
        "max-depth": 1,
    }
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        file.flush()
        command = [cargo_about, "generate", "--locked", "--fail", "--format=json", "--config", file.name]
        command += ["--manifest-path", WORKSPACE / "cli/Cargo.toml"]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def notices(report: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Each text, with the software that it is for."""
    for licence in report["licenses"]:
        crates = [user["crate"] for user in licence["used_by"] if user["crate"]["source"]]
        if crates:
            yield "\n".join(f"{crate['name']} {crate['version']}" for crate in crates), licence["text"]
    # cargo-about reports neither NOTICE files nor all licences of the C libraries that a crate bundles.
    for crate in (entry["package"] for entry in report["crates"] if entry["package"]["source"]):
        directory = Path(crate["manifest_path"]).parent
        bundled = directory.glob("*/**/LICENSE") if crate["name"].endswith("-sys") else []
        for path in sorted([*directory.glob("NOTICE*"), *bundled]):
            yield f"{crate['name']} {crate['version']}: {path.relative_to(directory)}", path.read_text()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cargo_about", type=Path)
    parser.add_argument("directory", type=Path, help="where to write `copyright` and `third-party-notices`")
    parser.add_argument("--musl", type=Path, help="the notice of the C library, if that is linked statically")
    arguments = parser.parse_args()
    report = gathered(arguments.cargo_about)
    texts = list(notices(report))
    if arguments.musl:
        texts.append(("musl", arguments.musl.read_text()))
    arguments.directory.mkdir(exist_ok=True)
    (arguments.directory / "copyright").write_text((WORKSPACE / "LICENSE").read_text())
    with (arguments.directory / "third-party-notices").open("w") as file:
        print(HEADING, file=file)
        for software, text in texts:
            print("=" * 80, software, "-" * 80, text.strip(), "", sep="\n", file=file)


if __name__ == "__main__":
    main()
