"""Scrapes and parses a member's metrics."""

import re
import urllib.request
from dataclasses import dataclass


@dataclass
class Scrape:
    """A page in Prometheus's text format."""

    text: str

    @property
    def types(self):
        """The type of each metric by its name."""
        return dict(re.findall(r"^# TYPE (\S+) (\S+)$", self.text, re.MULTILINE))

    def samples(self, name):
        """Returns the labels and value of each sample of a metric."""
        matches = re.findall(rf"^{name}(?:{{(.*)}})? (\S+)$", self.text, re.MULTILINE)
        return [(dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value)) for labels, value in matches]

    @property
    def labels(self):
        """The sets of label names that each metric's samples have, by the metric's name."""
        label_sets = {}
        for name, labels in re.findall(r"^([a-z_0-9]+)(?:{(.*)})? \S+$", self.text, re.MULTILINE):
            label_sets.setdefault(name, set()).add(frozenset(re.findall(r'(\w+)="', labels)))
        return label_sets

    def value(self, metric, **labels):
        """Returns the sum of all samples that have these labels."""
        values = [
            value for sample_labels, value in self.samples(metric) if labels.items() <= sample_labels.items()
        ]
        assert values, f"no {metric} with {labels}"
        return sum(values)


def scrape(endpoint):
    with urllib.request.urlopen(f"http://{endpoint}/metrics", timeout=10) as response:
        assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
        return Scrape(response.read().decode())
