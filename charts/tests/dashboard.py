"""Checks the queries of a Grafana dashboard: Prometheus can read them, and Darner has their metrics and the alerts'.
dashboard.py DASHBOARD PROMTOOL ALERTS"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

panels = json.loads(Path(sys.argv[1]).read_text())["panels"]
queries = [re.sub(r"\$__(rate_interval|range)", "5m", it["expr"]) for panel in panels for it in panel["targets"]]
rules = [{"record": f"query:{number}", "expr": query} for number, query in enumerate(queries)]
groups = json.dumps({"groups": [{"name": "dashboard", "rules": rules}]})
with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
    file.write(groups)
    file.flush()
    subprocess.run([sys.argv[2], "check", "rules", file.name], check=True)

documented = (Path(__file__).parents[2] / "docs/reference/metrics.md").read_text()
alerts = re.sub(r"{.*?}", "", Path(sys.argv[3]).read_text())
for metric in set(re.findall(r"\b(?:darner|process)_\w+", " ".join([*queries, alerts]))):
    if f"`{re.sub('_bucket$', '', metric)}`" not in documented:
        sys.exit(f"there is no metric {metric}")
