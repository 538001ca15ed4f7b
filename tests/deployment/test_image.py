"""Both targets of the Containerfile are built, and run the Compose file of the page."""

import re
from collections.abc import Iterator

import pytest

from . import buildah
from .container import Image
from .manual import PAGE, commands_under, quoted


@pytest.fixture
def images() -> Iterator[dict[str, Image]]:
    try:
        yield {
            "luxrelay:0.10.0": buildah.build(None, "luxrelay"),
            "luxrelay-archive:0.10.0": buildah.build("archive", "luxrelay-archive"),
        }
    finally:
        buildah.remove_builds()


def test_relays_and_the_archive_run_from_their_images(images, shell):
    """As their user, and without a route to a package registry."""
    shell.sandbox.start()
    for name, image in images.items():
        shell.sandbox.set_image(name, image)
    shell.type(commands_under("Start with Compose"))

    process = shell.execute("relay-1", "cat", "/proc/1/cmdline", "/proc/1/status")
    assert process.startswith("/opt/luxrelay/bin/python")
    assert "Uid:\t10641\t10641\t" in process
    assert "Gid:\t10641\t10641\t" in process
    assert not shell.execute("relay-1", "sh", "-c", "command -v gcc java || :")
    shell.type(
        quoted("docker compose exec relay-1 luxrelay doctor --config /etc/luxrelay/relay.toml")
    )

    (override,) = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
    (shell.folder / "compose.override.yaml").write_text(override)
    shell.type(quoted("chown -R 10641 spark"))
    shell.type(quoted("docker compose run --rm archive"))
    volume = shell.sandbox.state / "volumes" / "cluster_archive"
    assert list(volume.glob("archive/**/messages/**/*.parquet"))
