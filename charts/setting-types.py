#!/usr/bin/env python3
"""Writes darner/files/setting-types.json from docs/reference/settings.md. With --check it only compares them."""

import json
import re
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
TYPES = HERE / "darner/files/setting-types.json"


def setting_types(page: str) -> dict[str, str]:
    types = {}
    for part in page.split("\n## ")[1:]:
        prefix = ""
        if heading := re.match(r"`(\[+)(\w+)", part):
            types[heading[2]] = "section" if heading[1] == "[" else "sections"
            prefix = f"{heading[2]}."
        types |= {prefix + key: kind for key, kind in re.findall(r"^\| `(\w+)` \| (\w+) \|", part, re.MULTILINE)}
    return types


def main() -> None:
    text = json.dumps(setting_types((HERE.parent / "docs/reference/settings.md").read_text()), indent=2) + "\n"
    if sys.argv[1:] != ["--check"]:
        TYPES.write_text(text)
    elif TYPES.read_text() != text:
        sys.exit(f"{TYPES.name} is out of date: run charts/setting-types.py")


main()
