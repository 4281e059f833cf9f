"""Gives the values of samples.py to Helm and to `darner config check`, and compares their verdicts.

A run of Helm for each case would take minutes. So one run checks all cases against the chart's schema, and another renders
each case's settings and faults with the chart's templates. tests/bad shows that the real chart fails on such faults.
"""

import argparse
import copy
import json
import random
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from rendered import content, environment
from samples import NO_SETTINGS, SAMPLES, Sample

CHART = Path(__file__).resolve().parent.parent / "darner"
SCHEMA = json.loads((CHART / "values.schema.json").read_text())
DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())
# Many samples are for seeds.
DEFAULTS["seed"]["replicas"] = 2
PIECES = [*"*./:-_@[] ,=0019aAMmszé", "..", "://", "*.", "/*", ":0", ":65536", "a" * 64]
RENDER = """
{{- $rules := include "darner.rules" . | fromJson }}
kind: Results
results:
{{- range .Files.Get "cases.json" | fromJsonArray }}
{{- $root := dict "Values" .values "Release" $.Release "Chart" $.Chart "Capabilities" $.Capabilities }}
{{- $role := list $root .role }}
- faults: {{ include "darner.roleFaults" (append $role $rules) | toJson }}
  file: {{ include "darner.settings" $role | toJson }}
  args: {{ (include "darner.container" $role | fromYaml).args | toJson }}
  env: {{ include "darner.environment" $role | fromYamlArray | toJson }}
{{- end }}
"""


@dataclass
class Case:
    sample: Sample
    value: Any
    # "good", "bad", "strict" or "mutated".
    kind: str

    def values(self) -> dict[str, Any]:
        values = copy.deepcopy(DEFAULTS)
        for path, value in (*self.sample.given.items(), (self.sample.path, self.value)):
            assign(values, path, copy.deepcopy(value))
        return values

    def __str__(self) -> str:
        return f"{self.sample.path} = {json.dumps(self.value, ensure_ascii=False)[:150]}"


def assign(values: dict[str, Any], path: str, value: Any) -> None:
    """`list[]` is the first item of a list. The rest of a path after `settings` or `files` is one key."""
    *parents, last = path.split(".", 2) if re.match(r"\w+\.(settings|files)\.", path) else path.split(".")
    for key in parents:
        values = values[key[:-2]][0] if key.endswith("[]") else values.setdefault(key, {})
    values[last.removesuffix("[]")] = [value] if last.endswith("[]") else value


def mutated(text: str, chance: random.Random) -> str:
    at = chance.randrange(len(text) + 1)
    return text[:at] + chance.choice(["", *chance.sample(PIECES, 3)]) + text[at + chance.randrange(3) :]


def all_cases(seed: int, mutations: int) -> Iterator[Case]:
    for sample in SAMPLES:
        for kind in ("good", "bad", "strict"):
            yield from (Case(sample, value, kind) for value in getattr(sample, kind))
        chance = random.Random(f"{seed} {sample.path}")
        for _ in range(mutations if sample.mutate else 0):
            yield Case(sample, mutated(chance.choice(sample.good), chance), "mutated")


def empty_chart(place: Path) -> Path:
    (place / "templates").mkdir(parents=True)
    shutil.copy(CHART / "Chart.yaml", place)
    return place


def run_helm(helm: str, chart: Path) -> subprocess.CompletedProcess[str]:
    command = [helm, "template", "darner", chart, "--namespace=darner", "--kube-version=1.34.0"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def refused_by_schema(helm: str, cases: list[Case], chart: Path) -> set[int]:
    one = {key: it for key, it in SCHEMA.items() if not key.startswith("$")}
    schema = {"$schema": SCHEMA["$schema"], "$defs": SCHEMA["$defs"], "additionalProperties": one}
    (chart / "values.schema.json").write_text(json.dumps(schema))
    # The other cases need no verdict of the schema, and a chart's files have a size limit.
    values = {f"case{index}": case.values() for index, case in enumerate(cases) if case.kind != "mutated"}
    (chart / "values.yaml").write_text(json.dumps(values, ensure_ascii=False))
    return {int(index) for index in re.findall(r"at '/case(\d+)", run_helm(helm, chart).stderr)}


def rendered_pods(helm: str, cases: list[Case], chart: Path) -> list[dict[str, Any]]:
    shutil.copytree(CHART / "files", chart / "files")
    for template in (CHART / "templates").iterdir():
        # Helm reads the definitions in a file whose name begins with _, and renders nothing else of it.
        shutil.copy(template, chart / "templates" / f"_{template.name}")
    (chart / "templates/results.yaml").write_text(RENDER)
    pods = []
    for start in range(0, len(cases), 500):
        batch = [{"role": case.sample.role, "values": case.values()} for case in cases[start : start + 500]]
        (chart / "cases.json").write_text(json.dumps(batch))
        done = run_helm(helm, chart)
        if done.returncode:
            sys.exit(done.stderr)
        pods += next(it for it in yaml.load_all(done.stdout, yaml.CSafeLoader) if it)["results"]
    return pods


def faults_of_darner(darner: str, role: str, pod: dict[str, Any], place: Path) -> str:
    place = place / role
    place.mkdir(exist_ok=True)
    text = json.dumps(pod)
    for file in set(re.findall(r"/etc/darner-[\w./-]+", text)):
        path = place / file.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content(file, role))
    pod = json.loads(re.sub(r"/etc/darner-|/var/lib/darner", lambda found: f"{place}{found[0]}", text))
    (place / "settings.toml").write_text(pod["file"])
    command, _, _, *flags = pod["args"]
    done = subprocess.run(
        [darner, "config", "check", command, "--config", place / "settings.toml", *flags],
        env=environment(pod, "127.0.0.5"),
        capture_output=True,
        text=True,
        check=False,
    )
    return f"status {done.returncode}: {done.stderr.replace(str(place), '')}" if done.returncode else ""


def disagreement(case: Case, schema_refuses: bool, of_chart: str, of_darner: str) -> str | None:
    if of_chart and not of_darner:
        return f"only Helm refuses: {of_chart.strip()}"
    if of_darner and not (of_chart or schema_refuses):
        return f"only darner refuses: {of_darner.strip()}"
    if case.kind != "mutated" and bool(of_darner) != (case.kind == "bad"):
        return f"the sample is not {case.kind}: {of_darner.strip()}"
    if case.kind in ("good", "strict") and schema_refuses != (case.kind == "strict"):
        return f"the schema {'refuses' if schema_refuses else 'accepts'} this {case.kind} sample"
    return None


def value_paths(node: Any, path: str) -> Iterator[str]:
    if not isinstance(node, dict):
        return
    if path:
        yield path
    if "$ref" in node:
        yield from value_paths(SCHEMA["$defs"][node["$ref"].split("/")[-1]], path)
    for key, inner in node.get("properties", {}).items():
        yield from value_paths(inner, f"{path}.{key}".lstrip("."))
    yield from value_paths(node.get("items"), path)


def without_samples() -> Iterator[str]:
    paths = {path.replace("[]", "") for sample in SAMPLES for path in (sample.path, *sample.given)}
    for path in sorted(set(value_paths(SCHEMA, ""))):
        if not re.match(NO_SETTINGS, path) and not any(f"{it}.".startswith(f"{path}.") for it in paths):
            yield f"the value {path} has no sample: add it to SAMPLES, or to NO_SETTINGS if it becomes no setting"
    names = {path.partition(".settings.")[2] for path in paths} | {sample.setting for sample in SAMPLES}
    for name, kind in json.loads((CHART / "files/setting-types.json").read_text()).items():
        # These types have no format or limit that depends on the setting.
        if kind not in ("boolean", "path", "section") and name not in names:
            yield f"the setting {name} has no sample: add it to SAMPLES, and its limits to templates/_formats.tpl"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("helm")
    parser.add_argument("darner")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--mutations", type=int, default=10, help="for each sample that has them")
    arguments = parser.parse_args()
    cases = list(all_cases(arguments.seed, arguments.mutations))
    faults = list(without_samples())
    with tempfile.TemporaryDirectory() as directory:
        place = Path(directory)
        refused = refused_by_schema(arguments.helm, cases, empty_chart(place / "schema"))
        pods = rendered_pods(arguments.helm, cases, empty_chart(place / "chart"))
        for index, (case, pod) in enumerate(zip(cases, pods, strict=True)):
            of_darner = faults_of_darner(arguments.darner, case.sample.role, pod, place)
            if fault := disagreement(case, index in refused, pod["faults"], of_darner):
                faults.append(f"{case}: {fault}")
    print(*faults, f"{len(cases)} cases, {len(faults)} faults", sep="\n")
    sys.exit(bool(faults))


main()
