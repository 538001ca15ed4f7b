"""Generate the Python modules of every ``.proto`` file into ``luxrelay/base/proto``.

    python tools/generate_protos.py                 # into src
    python tools/generate_protos.py --out DIRECTORY # elsewhere, to compare

The ``.proto`` files stay in their packages: their paths are public, through imports and reflection.
protoc derives module names from those paths, so this tool rewrites the names in its output.
Services also get a ``_pb2_grpc.py``. The stubs (``.pyi``) come from mypy-protobuf.
"""

import argparse
import re
import sys
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

SRC: Final = Path(__file__).resolve().parents[1] / "src"
PACKAGE: Final = "luxrelay/base/proto"
WITH_SERVICES: Final = (
    "luxrelay/sync/rpc/relay_sync.proto",
    "luxrelay/sync/rpc/relay_node.proto",
    "luxrelay/sync/rpc/relay_gateway.proto",
)
MESSAGES_ONLY: Final = ("luxrelay/gossip/rpc.proto",)
_VERSION_CHECKS: Final = (
    r"^from google.protobuf import runtime_version .*?\n",
    r"^_runtime_version.ValidateProtobufRuntimeVersion\(.*?^\)\n",
    r"^\nGRPC_GENERATED_VERSION = .*?^    \)\n",
)


def relocated(code: str) -> str:
    """Return generated code with the names of generated modules pointing into ``_proto``."""
    code = re.sub(r"luxrelay[\w.]*( import |\.)(\w+_pb2)\b", r"luxrelay.base.proto\1\2", code)
    return re.sub(r"luxrelay/[\w/]*/(\w+_pb2)", rf"{PACKAGE}/\1", code)


def without_version_checks(code: str) -> str:
    """Return generated code that also loads with libraries older than the generator.

    Spark platforms bring their own grpcio and protobuf. The code is only a serialized descriptor
    and calls that those have too; the extra ``spark`` states the oldest that are tested.
    """
    for check in _VERSION_CHECKS:
        code = re.sub(check, "", code, flags=re.MULTILINE | re.DOTALL)
    return code


def without_experimental_classes(code: str) -> str:
    """Return generated code without gRPC's experimental calls, which are half of it and unused."""
    marked = r"^\n\n # This class is part of an EXPERIMENTAL API\.\nclass .*\n(?:\n*    .*\n)+"
    return re.sub(marked, "", code, flags=re.MULTILINE)


def compile_proto(src: Path, proto: str, out: Path) -> None:
    """Run protoc on one file."""
    from grpc_tools import protoc

    scripts = Path(sys.executable).parent  # the plugins are commands of this environment
    command = [
        "protoc",
        f"-I{src}",
        f"-I{files('grpc_tools') / '_proto'}",
        *(f"--plugin={scripts / name}" for name in ("protoc-gen-mypy", "protoc-gen-mypy_grpc")),
        f"--python_out={out}",
        f"--mypy_out=quiet:{out}",
    ]
    if proto in WITH_SERVICES:
        command += [f"--grpc_python_out={out}", f"--mypy_grpc_out=quiet:{out}"]
    if protoc.main([*command, proto]) != 0:
        raise SystemExit(f"protoc refused {src / proto}; the message above names the line")


def generate(src: Path, out: Path) -> list[str]:
    """Compile the files under ``src`` into ``out``; return the paths written, relative to it."""
    (out / PACKAGE).mkdir(parents=True, exist_ok=True)
    written: list[str] = []
    with TemporaryDirectory() as scratch:
        for proto in (*WITH_SERVICES, *MESSAGES_ONLY):
            compile_proto(src, proto, Path(scratch))
        for path in sorted(Path(scratch).rglob("*.py*")):
            name = f"{PACKAGE}/{path.name}"
            code = without_version_checks(relocated(path.read_text(encoding="utf-8")))
            (out / name).write_text(without_experimental_classes(code), encoding="utf-8")
            written.append(name)
    return written


def main(argv: list[str]) -> int:
    """Run the command; 0 when every file was written."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, default=SRC, help="output folder (default: src)")
    out: Path = parser.parse_args(argv).out
    for name in generate(SRC, out):
        print(out / name)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
