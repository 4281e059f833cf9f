"""Makes the calls of `huggingface_hub` at HF_ENDPOINT, and prints what each returns or raises.

calls.py TOKEN NAME    NAME: a repository that does not exist yet
"""

import hashlib
import re
import sys
from collections.abc import Callable
from pathlib import Path

import huggingface_hub as hub

TOKEN, NEW = sys.argv[1:]
MODEL, GATED, PRIVATE, MISSING = "Team/Model-1B", "Team/Gated", "Team/Private", "Team/None"
API = hub.HfApi()


def snapshot(name: str, **options: str) -> list[tuple[str, str]]:
    root = Path(hub.snapshot_download(name, ignore_patterns="*.safetensors", **options))
    files = sorted(path for path in root.rglob("*") if path.is_file())
    return [(path.name, hashlib.sha256(path.read_bytes()).hexdigest()[:8]) for path in files]


def text(name: str, path: str = "config.json", **options: str) -> str:
    return Path(hub.hf_hub_download(name, path, **options)).read_text()


def upload(content: bytes) -> str:
    commit = API.upload_file(path_or_fileobj=content, path_in_repo="notes.txt", repo_id=NEW, token=TOKEN)
    assert (commit.repo_url.repo_id, commit.repo_url.repo_type) == (NEW, "model")
    return text(NEW, "notes.txt")


def write_token() -> str:
    url = f"{API.endpoint}/api/models/{MODEL}/xet-write-token/main"
    return hub.get_session().get(url, headers={"Authorization": f"Bearer {TOKEN}"}).headers["X-Xet-Access-Token"]


CALLS: dict[str, Callable[[], object]] = {
    "snapshot": lambda: snapshot(MODEL),
    "gated under an old name": lambda: snapshot(f"{GATED}-old", token=TOKEN),
    "private": lambda: snapshot(PRIVATE, token=TOKEN, revision="v2"),
    "unusual name": lambda: snapshot("Quants/team_-_Model_"),
    "card of a gated model": lambda: text(GATED, "README.md"),
    "likes": lambda: API.model_info(MODEL).likes,
    "sizes": lambda: [file.size for file in API.model_info(MODEL, files_metadata=True).siblings],
    "files": lambda: API.list_repo_files(MODEL),
    "files of a gated model": lambda: API.list_repo_files(GATED),
    "folder": lambda: [(entry.path, entry.lfs) for entry in API.list_repo_tree(MODEL, "onnx")],
    "expanded list": lambda: [entry.last_commit.title for entry in API.list_repo_tree(MODEL, expand=True)],
    "paths": lambda: [entry.path for entry in API.get_paths_info(MODEL, ["onnx", "none", "config.json"])],
    "expanded paths": lambda: API.get_paths_info(MODEL, "config.json", expand=True)[0].last_commit.title,
    "glob": lambda: hub.HfFileSystem().glob("datasets/team/data/**/*.txt"),
    "refs": lambda: API.list_repo_refs(MODEL),
    "repo_exists": lambda: [API.repo_exists(name) for name in (MODEL, GATED, PRIVATE, MISSING)],
    "repo_exists with a token": lambda: [API.repo_exists(name, token=TOKEN) for name in (PRIVATE, MISSING)],
    "file_exists": lambda: [API.file_exists(name, path) for name in (MODEL, MISSING) for path in ("empty.txt", "no")],
    "revision_exists": lambda: [API.revision_exists(MODEL, revision) for revision in ("v2", "none")],
    "new repository": lambda: (API.create_repo(NEW, token=TOKEN).repo_id == NEW, API.list_repo_files(NEW)),
    "download after an upload": lambda: [upload(b"one"), upload(b"two")],
    "token for large uploads": write_token,
}
REFUSED: dict[str, Callable[[], object]] = {
    "gate": lambda: text(GATED),
    "gate for another user": lambda: API.auth_check(GATED, token="hf_another"),
    "missing repository": lambda: text(MISSING),
    "missing revision": lambda: text(MODEL, revision="none"),
    "missing file": lambda: text(MODEL, "none"),
    "missing folder": lambda: list(API.list_repo_tree(MODEL, "none")),
}

if not API.endpoint.endswith("/hf"):
    # The client knows the hub by `https://`, which the mock lacks.
    module = hub.utils._http
    pattern = module.REPO_API_REGEX
    module.REPO_API_REGEX = re.compile(pattern.pattern.replace("https:", "http:"), pattern.flags)

for what, call in CALLS.items():
    print(f"{what}: {call()!r}")
for what, call in REFUSED.items():
    try:
        sys.exit(f"{what}: not refused: {call()!r}")
    except hub.errors.HfHubHTTPError as error:
        print(f"{what}: {type(error).__name__} {error.response.status_code}")
