"""Renders the chart with Helm's engine, and validates it and the manifests against Kubernetes' published schemas.
tests/system/containers/test_pods.py runs the manifests."""

import os

import pytest
import yaml

from kvstore.member.settings.config import load
from tests.system.deploy.chart import CHART, DEPLOY, manifests, pod_variables, rendered
from tools.launcher.programs import require_module

if not os.environ.get("CI"):
    require_module("helm_python")
    require_module("kubernetes_validate")

OLDEST, NEWEST = "1.25", "1.37"  # Kubernetes versions
CUSTOM_VALUES = {
    "replicas": 5,
    "storage": {"className": "fast"},
    "tls": {"secretName": "kvstore-tls"},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "stores", "operator": "Exists"}],
}


def objects(text):
    return [document for document in yaml.safe_load_all(text) if document]


@pytest.mark.slow
def test_kubernetes_accepts_every_object():
    import kubernetes_validate

    texts = [path.read_text() for path in (DEPLOY / "kubernetes").glob("*.yaml")]
    texts += [text for name, text in rendered(CUSTOM_VALUES, name="other").items() if name.endswith(".yaml")]
    documents = [document for text in texts for document in objects(text)]
    for document in documents:
        for version in (OLDEST, NEWEST):
            kubernetes_validate.validate(document, version, strict=True)
    kinds = {document["kind"] for document in documents}
    assert kinds >= {"StatefulSet", "Service", "PodDisruptionBudget", "CronJob", "PersistentVolumeClaim"}


def test_manifests_are_generated_from_the_chart():
    is_up_to_date = (DEPLOY / "kubernetes" / "kvstore.yaml").read_text() == manifests()
    assert is_up_to_date, (
        "regenerate with: python -m tests.system.deploy.chart > deploy/kubernetes/kvstore.yaml"
    )


def test_helm_lint_passes():
    import helm_python

    messages = helm_python.lint(str(CHART))["messages"]
    assert [message["error"] for message in messages] == ["icon is recommended"]


@pytest.mark.parametrize(
    "values", [{"replicas": "three"}, {"replica": 3}, {"settings": {"AUTO_COMPACTION_RETENTION": "1h"}}]
)
def test_chart_refuses_unknown_values(values):
    import helm_python

    with pytest.raises(helm_python.HelmValuesError):
        rendered(values)


@pytest.mark.parametrize("values", [{}, CUSTOM_VALUES])
def test_member_accepts_the_variables_of_its_pod(values):
    (members,) = (
        entry for entry in objects(rendered(values)["members.yaml"]) if entry["kind"] == "StatefulSet"
    )
    variables = pod_variables(members["spec"]["template"]["spec"]["containers"][0], "kvstore-1")
    config = load([], {name: value for name, value in variables.items() if name.startswith("KVSTORE")})
    assert [notice.setting for notice in config.notices] == []
    peer_urls = tuple(str(url) for url in config.initial_advertise_peer_urls)
    assert peer_urls == tuple(config.initial_cluster["kvstore-1"])
    assert len(config.initial_cluster) == members["spec"]["replicas"]
