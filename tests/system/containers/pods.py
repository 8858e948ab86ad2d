"""Runs the manifests in deploy/kubernetes as Docker containers, as a kubelet would: with the same image, command,
environment, user, privileges, volumes, names and probes.

There is no API server and no scheduler. A Service's name resolves to all of its pods, including those that are not
ready.
"""

import re
from types import MappingProxyType

import yaml

from tests.support.http import fetch
from tools.launcher.waiting import wait_for

NETWORK = "pods"
READY_S = 120.0


def objects(*paths):
    for path in paths:
        yield from yaml.safe_load_all(path.read_text())


class Pod:
    """The containers of one pod, which share an IP address. `spec` is the spec of the pod's template. `secrets` maps
    the name of each Secret to a directory with its files."""

    def __init__(self, engine, name, spec, aliases, secrets=MappingProxyType({})):
        self.name, self._engine, self._spec = name, engine, spec
        self._secrets = {
            volume["name"]: secrets[volume["secret"]["secretName"]]
            for volume in spec.get("volumes", ())
            if "secret" in volume
        }
        network = [f"--network={NETWORK}", *(f"--network-alias={alias}" for alias in aliases)]
        engine.docker(
            "run", "--detach", f"--name={name}", f"--hostname={name}", *network, "kvstore", "sleep", "9999"
        )
        address = engine.docker(
            "inspect", "--format", f"{{{{.NetworkSettings.Networks.{NETWORK}.IPAddress}}}}", name
        )
        self.address = address
        for container in spec["containers"]:
            self._start(container)

    def container(self, name):
        return f"{self.name}-{name}"

    def _start(self, container):
        fields = {"metadata.name": self.name, "metadata.namespace": "default", "status.podIP": self.address}
        variables = {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)

        for entry in container.get("env", ()):
            literal = entry.get("value")
            variables[entry["name"]] = expand(literal or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]])
        options = [f"--env={name}={value}" for name, value in variables.items()]
        claims = {
            entry["name"]: entry["persistentVolumeClaim"]["claimName"]
            for entry in self._spec.get("volumes", ())
            if "persistentVolumeClaim" in entry
        }
        for mount in container.get("volumeMounts", ()):
            if folder := self._secrets.get(mount["name"]):
                options.append(f"--volume={folder}:{mount['mountPath']}:ro")
                continue
            claim = claims.get(mount["name"], f"{mount['name']}-{self.name}")
            self._apply_fs_group(claim)
            options.append(f"--volume={claim}:{mount['mountPath']}:nocopy")
        security = container.get("securityContext", {})
        if security.get("readOnlyRootFilesystem"):
            options.append("--read-only")
        options += [f"--cap-drop={entry}" for entry in security.get("capabilities", {}).get("drop", ())]
        if not security.get("allowPrivilegeEscalation", True):
            options.append("--security-opt=no-new-privileges")
        if user := self._spec.get("securityContext", {}).get("runAsUser"):
            options.append(f"--user={user}:{self._spec['securityContext']['runAsGroup']}")
        name = self.container(container["name"])
        words = [expand(word) for word in container.get("args", ())]
        pod_options = [f"--network=container:{self.name}", "--no-healthcheck", "--restart=on-failure"]
        self._engine.docker(
            "run", "--detach", f"--name={name}", *pod_options, *options, container["image"], *words
        )

    def _apply_fs_group(self, claim):
        """Changes a volume's group and mode as Kubernetes does for fsGroup."""
        group = self._spec["securityContext"]["fsGroup"]
        script = f"chown root:{group} /volume && chmod 2775 /volume"
        self._engine.docker(
            "run", "--rm", "--user=0", f"--volume={claim}:/volume", "kvstore", "sh", "-c", script
        )

    def passes(self, probe):
        """Returns whether the first container passes its "livenessProbe" or "readinessProbe"."""
        container = self._spec["containers"][0]
        http_get = container[probe]["httpGet"]
        port = next(
            entry["containerPort"] for entry in container["ports"] if entry["name"] == http_get["port"]
        )
        return fetch(f"http://{self.address}:{port}{http_get['path']}", timeout_s=5)[0] == 200

    def delete(self):
        """Stops all containers gracefully, and removes them. A container with a preStop hook gets SIGTERM after the
        hook has finished."""
        containers = self._spec["containers"]
        for container in sorted(containers, key=lambda container: "lifecycle" in container):
            name = self.container(container["name"])
            if "lifecycle" in container:
                self._engine.docker("exec", name, *container["lifecycle"]["preStop"]["exec"]["command"])
            self._engine.docker("stop", "--time=30", name)
        self._engine.docker(
            "rm", "--force", *(self.container(container["name"]) for container in containers), self.name
        )


class StatefulSet:
    def __init__(self, engine, manifest, service, secrets=MappingProxyType({})):
        self._engine, self._manifest, self._service, self._secrets = engine, manifest, service, secrets
        assert manifest["spec"]["podManagementPolicy"] == "Parallel"
        self.pods = [self._pod(number) for number in range(manifest["spec"]["replicas"])]

    def _pod(self, number):
        name = f"{self._manifest['metadata']['name']}-{number}"
        aliases = [f"{name}.{self._manifest['spec']['serviceName']}.default.svc", self._service]
        return Pod(self._engine, name, self._manifest["spec"]["template"]["spec"], aliases, self._secrets)

    def replace(self, number, *, keeps_volume=True):
        name = self.pods[number].name
        self.pods[number].delete()
        if not keeps_volume:
            self._engine.docker("volume", "rm", f"data-{name}")
        self.pods[number] = self._pod(number)

    def wait_ready(self):
        for pod in self.pods:
            wait_for(lambda: pod.passes("readinessProbe"), f"{pod.name} to be ready", READY_S)  # noqa: B023

    def rolling_restart(self):
        """Replaces the pods one after another, from the highest number down. Waits until each new pod is ready."""
        for number in reversed(range(len(self.pods))):
            self.replace(number)
            self.wait_ready()
