"""Usage: python proto/generate.py DIRECTORY. Writes the modules of kvstore/pb below the directory.

Each module keeps only the serialized descriptor from protoc's output, and builds its classes with
kvstore/shared/proto_pool.py. The modules therefore depend neither on protoc's version nor on the default pool.
"""

import re
import subprocess
import sys
from pathlib import Path

_DEPENDENCY = re.compile(r"^from kvstore\.pb import .*\n", re.MULTILINE)
_DESCRIPTOR = re.compile(r"AddSerializedFile\((.*)\)$", re.MULTILINE)


def module_text(proto: str, generated: str) -> str:
    """Returns the module for a proto file, given the module that protoc generated for it."""
    (descriptor,) = _DESCRIPTOR.findall(generated)
    imports = _DEPENDENCY.findall(generated)
    dependencies = "".join(f", {line.split()[-1]}" for line in imports)
    return (
        f'"""Generated from {proto} by `make proto`. Do not edit."""\n\n'
        f"{''.join(imports)}"
        "from kvstore.shared.proto_pool import define as _define\n\n"
        f"_define({descriptor}, globals(){dependencies})\n"
    )


def main(directory: Path) -> None:
    protos = [str(path.relative_to("proto")) for path in sorted(Path("proto").rglob("*.proto"))]
    outputs = [f"--python_out={directory}", f"--pyi_out={directory}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", "-Iproto", *outputs, *protos], check=True)
    for proto in protos:
        module = directory / proto.replace(".proto", "_pb2.py")
        module.write_text(module_text(proto, module.read_text()))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
