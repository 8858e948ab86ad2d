"""A registry on 127.0.0.1:5000 whose image `shop` has one layer in every version: python registry.py LAYER."""

import gzip
import hashlib
import json
import platform
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
contents = {"": b"{}"}


def digest(data):
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def store(kind, data):
    contents[digest(data)] = data
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest(data), "size": len(data)}


class Registry(BaseHTTPRequestHandler):
    def do_HEAD(self):
        data = contents.get(self.path.rpartition("/")[2], b"")
        self.send_response(200 if data else 404)
        self.send_header("Content-Type", MANIFEST)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Docker-Content-Digest", digest(data))
        self.end_headers()
        return data

    def do_GET(self):
        self.wfile.write(self.do_HEAD())


def main():
    layer = Path(sys.argv[1]).read_bytes()
    layers = [store("layer.v1.tar+gzip", gzip.compress(layer))]
    for version in ("v1", "v2"):
        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "config": {"Env": [f"BUILD={version}"], "Cmd": ["/web"]},
            "rootfs": {"type": "layers", "diff_ids": [digest(layer)]},
        }
        manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "layers": layers}
        contents[version] = json.dumps(
            manifest | {"config": store("config.v1+json", json.dumps(config).encode())}
        ).encode()
        store("manifest.v1+json", contents[version])
    server = ThreadingHTTPServer(("127.0.0.1", 5000), Registry)
    print("ready", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
