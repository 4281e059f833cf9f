"""Writes container images without a container engine, as OCI image layouts.

As a program it writes Darner's own image, for one or more architectures, as one OCI archive.
"""

import argparse
import gzip
import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

CONTAINERFILE = Path(__file__).parents[2] / "Containerfile"
INDEX = "application/vnd.oci.image.index.v1+json"


def layer(directory, owners):
    """A tar archive of the directory, the same whenever its files are the same."""

    def entry(info):
        info.uid = info.gid = next((id for path, id in owners.items() if info.name.startswith(path)), 0)
        info.uname = info.gname = ""
        info.mtime = 0
        info.mode = 0o755 if info.isdir() or info.mode & 0o100 else 0o644
        return info

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for child in sorted(Path(directory).iterdir()):
            tar.add(child, child.name, filter=entry)
    return archive.getvalue()


class Layout:
    """An image layout: blobs, and an index that names one image or one list of images."""

    def __init__(self, directory):
        self.directory = Path(directory)
        (self.directory / "blobs/sha256").mkdir(parents=True, exist_ok=True)

    def blob(self, media_type, content):
        digest = hashlib.sha256(content).hexdigest()
        (self.directory / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(content)}

    def image(self, layers, config, architecture="amd64", labels=None):
        """Adds an image of these layers, and of the config that containers run with."""
        labels = labels or {}
        created = time.gmtime(int(os.environ.get("SOURCE_DATE_EPOCH", "0")))
        image = {
            "architecture": architecture,
            "os": "linux",
            "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", created),
            "config": config | ({"Labels": labels} if labels else {}),
            "rootfs": {
                "type": "layers",
                "diff_ids": [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in layers],
            },
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": self.blob("application/vnd.oci.image.config.v1+json", json.dumps(image).encode()),
            "layers": [
                self.blob("application/vnd.oci.image.layer.v1.tar+gzip", gzip.compress(content, 6, mtime=0))
                for content in layers
            ],
            "annotations": labels,
        }
        platform = {"platform": {"os": "linux", "architecture": architecture}}
        return self.blob(manifest["mediaType"], json.dumps(manifest).encode()) | platform

    def index(self, images, labels):
        """Adds an image for several architectures, made of one for each."""
        index = {"schemaVersion": 2, "mediaType": INDEX, "manifests": images, "annotations": labels}
        return self.blob(INDEX, json.dumps(index).encode())

    def finish(self, descriptor, name=None):
        """Writes what the layout holds, and what it is called by those who import it."""
        if name:
            annotations = {"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}
            descriptor = descriptor | {"annotations": annotations}
        index = {"schemaVersion": 2, "mediaType": INDEX, "manifests": [descriptor]}
        (self.directory / "index.json").write_text(json.dumps(index))
        (self.directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


def last_stage():
    """The owners of files, and the config of containers, as the last stage of the Containerfile sets them."""
    owners, config = {}, {}
    stage = CONTAINERFILE.read_text().split("\nFROM scratch\n")[-1]
    for line in stage.splitlines():
        instruction, _, value = line.partition(" ")
        if instruction == "COPY":
            _, owner, source, path = value.split()
            if source != f"/image{path}":
                raise ValueError(f"{CONTAINERFILE}: copies {source} to another path")
            owners[path[1:]] = int(owner.rpartition(":")[2])
        elif instruction == "USER":
            config["User"] = value
        elif instruction == "EXPOSE":
            config["ExposedPorts"] = {f"{port}/tcp": {} for port in value.split()}
        elif instruction == "ENTRYPOINT":
            config["Entrypoint"] = json.loads(value)
        elif line and instruction != "#":
            raise ValueError(f"{CONTAINERFILE}: {instruction} is not known to {__file__}")
    return owners, config


def darner(program, authorities, licences=None):
    """Layer and config of the image that the Containerfile describes, with a program that is built already.

    The libraries that it needs come with it, if it is not a static one.
    """
    owners, config = last_stage()
    with tempfile.TemporaryDirectory() as root:
        root = Path(root)
        (root / "etc/ssl/certs").mkdir(parents=True)
        (root / "var/lib/darner").mkdir(parents=True)
        shutil.copy(program, root / "darner")
        (root / "etc/ssl/certs/ca-certificates.crt").write_text(authorities)
        if licences:
            shutil.copytree(licences, root / "usr/share/doc/darner")
        needed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
        files = [Path(word) for word in needed.split() if word.startswith("/")]
        for file in files:
            # The image has no ld.so.cache, so the loader finds libraries only in the C library's directory.
            is_loader = file.name.startswith("ld-")
            beside = file if is_loader else next(it for it in files if it.name.startswith("libc."))
            place = root / beside.parent.relative_to("/")
            place.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, place)
        return layer(root, owners), config


def main():
    parser = argparse.ArgumentParser(description="Writes Darner's image.")
    parser.add_argument("archive", type=Path, help="the OCI archive to write")
    parser.add_argument("name", help="what the image is called when it is imported")
    parser.add_argument("programs", nargs="+", help="ARCHITECTURE=PROGRAM")
    parser.add_argument("--authorities", type=Path, required=True, help="CA certificates to trust (PEM)")
    parser.add_argument("--licences", type=Path, help="a directory of licence notices to include")
    parser.add_argument("--label", action="append", default=[], help="KEY=VALUE")
    arguments = parser.parse_args()
    labels = dict(label.split("=", 1) for label in arguments.label)
    with tempfile.TemporaryDirectory() as directory:
        layout = Layout(directory)
        images = []
        for architecture, program in (entry.split("=", 1) for entry in arguments.programs):
            content, config = darner(program, arguments.authorities.read_text(), arguments.licences)
            images.append(layout.image([content], config, architecture, labels))
        layout.finish(layout.index(images, labels), arguments.name)
        arguments.archive.write_bytes(layer(directory, {}))


if __name__ == "__main__":
    main()
