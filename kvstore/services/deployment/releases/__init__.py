"""Deploys the services of a Compose project on several hosts, for `kvctl deploy`.

Invariants: the switch by tag is the only commit point, and a failure before it restores the live release. A running
replica is removed only if it belongs to the project, and has no requests.

run.py takes the steps, and rollout.py does their work on the containers. session.py reads a State through host.py and
store.py, and compose.py renders the files. checks.py, plan.py and progress.py make the decisions.

The command has no connection to the store: it
runs a host's own kvctl, which may belong to the previous release.
"""
