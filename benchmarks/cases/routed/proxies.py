"""Starts each proxy and its router for all services, with the configuration and flags from the proxy's guide.

Each function takes an Environment and an empty directory, and returns the proxy's port and the router.
"""

import os
from pathlib import Path

from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL, program_path, require_program
from tools.launcher.proxies import ROOT, Envoy, Haproxy, traefik_certificate_flag
from tools.launcher.routing import Environment


def measured_kvctl():
    """Returns the kvctl command of the build that is measured. Raises MissingRequirement."""
    if not os.environ.get("SERVER_PROGRAM"):
        return list(KVCTL)
    return [require_program(str(Path(program_path("kvstore")).with_name("kvctl")))]


class MeasuredEnvironment(Environment):
    """Runs the kvctl of the build that is measured."""

    async def kvctl(self, name, *arguments):
        variables = {"KVCTL_ENDPOINTS": self.endpoint, "PYTHONUNBUFFERED": "1"}
        return await self.programs.start(name, [*measured_kvctl(), *arguments], variables)


async def builtin(env, folder):
    (port,) = free_ports(1)
    # The benchmark polls every proxy in the same way, so it needs an immediate 503.
    return port, await env.kvctl("proxy", "route", "builtin", f"--listen=127.0.0.1:{port}", "--hold=0")


async def haproxy(env, folder):
    proxy = Haproxy(env, folder)
    text = (ROOT / "deploy/haproxy-sites.cfg").read_text().replace(":8080", f":{proxy.port}")
    proxy.config.write_text(text.replace("/run/haproxy/admin.sock", proxy.socket))
    await proxy.start()
    return proxy.port, await env.kvctl("router", "route", "haproxy", f"--socket={proxy.socket}")


async def envoy(env, folder):
    proxy, (port,) = Envoy(env, folder), free_ports(1)
    router = await env.kvctl(
        "router", "route", *proxy.route_arguments(), f"--envoy-listener=127.0.0.1:{port}"
    )
    await router.wait_line("listening on")
    await proxy.start()
    return port, router


async def nginx(env, folder):
    (port,) = free_ports(1)
    template, output = folder / "routes.j2", folder / "routes.conf"
    text = (ROOT / "deploy/nginx-routes.conf.j2").read_text()
    template.write_text(text.replace("listen 8080", f"listen 127.0.0.1:{port}"))
    paths = " ".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; pid nginx.pid; events {{}} http {{ access_log off; {paths} include {output}; }}"
    )
    command = f"{require_program('nginx')} -p {folder} -c nginx.conf -e error.log"
    flags = [f"--output={output}", f"--check={command} -t", f"--reload={command} -s reload"]
    router = await env.kvctl("router", "route", "template", str(template), *flags)
    await router.wait_line("wrote ")
    await env.programs.start("nginx", command.split())
    return port, router


async def traefik(env, folder, *extra_flags):
    (port,) = free_ports(1)
    await (await env.kvctl("put", "put", "traefik", "")).wait_exit()
    flags = [f"--entrypoints.web.address=127.0.0.1:{port}", f"--providers.etcd.endpoints={env.endpoint}"]
    flags += ["--providers.providersthrottleduration=0s", "--global.checknewversion=false"]
    await env.programs.start("traefik", [require_program("traefik"), *flags, *extra_flags])
    return port, await env.kvctl("router", "route", "traefik", "--entrypoint=web")


async def traefik_with_certificate(env, folder):
    return await traefik(env, folder, traefik_certificate_flag(folder))
