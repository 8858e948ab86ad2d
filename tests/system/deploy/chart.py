"""Renders the Helm chart with its default values, as manifests for kubectl.

python -m tests.system.deploy.chart > deploy/kubernetes/kvstore.yaml
"""

import re
import sys
from pathlib import Path

DEPLOY = Path(__file__).parents[3] / "deploy"
CHART = DEPLOY / "helm" / "kvstore"
HEAD = "# The Helm chart in deploy/helm/kvstore with its defaults: python -m tests.system.deploy.chart\n"


def rendered(values=None, name="kvstore"):
    """Validates the values against the chart's schema, renders the chart with Helm's engine, and returns the text of
    each template by file name."""
    import helm_python

    with helm_python.Chart.load(str(CHART)) as chart:
        chart.validate_schema(values or {})
        files = chart.render(values or {}, name=name, namespace="default")
    return {Path(path).name: text for path, text in files.items()}


def manifests():
    files = rendered()
    texts = [files[name].strip() for name in ("services.yaml", "members.yaml", "backup.yaml")]
    return HEAD + re.sub(r"\n\s*\n", "\n", "\n---\n".join(texts)) + "\n"


if __name__ == "__main__":
    sys.stdout.write(manifests())
