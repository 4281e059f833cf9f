"""Makes a pushed image the default of a copy of the chart. It edits the text, so that the comments stay."""

import argparse
import re
from pathlib import Path


def set_field(file: Path, key: str, value: str) -> None:
    text, count = re.subn(rf"^  {re.escape(key)}: .*$", f'  {key}: "{value}"', file.read_text(), flags=re.MULTILINE)
    if count != 1:
        raise ValueError(f"{file}: expected one field {key}, and found {count}")
    file.write_text(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("chart", type=Path, help="the directory to edit")
    parser.add_argument("repository")
    parser.add_argument("digest")
    arguments = parser.parse_args()
    set_field(arguments.chart / "values.yaml", "repository", arguments.repository)
    set_field(arguments.chart / "Chart.yaml", "darner/image", f"{arguments.repository}@{arguments.digest}")


if __name__ == "__main__":
    main()
