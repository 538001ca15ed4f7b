"""Applications behind nginx, which is reloaded every few seconds."""

import os
import signal
from pathlib import Path

from ..proxies import BehindProxy, documented

_BUFFERS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def configure(folder: Path, port: int, target: str, more: str = "") -> list[str]:
    """Write the manual's configuration; return the arguments that run it in the foreground."""
    changes = {
        "listen 443": f"listen 127.0.0.1:{port}",
        "/etc/nginx": folder,
        "http://127.0.0.1:9643": target,
    }
    lines = [
        "daemon off; pid nginx.pid; events {}",
        # Its workers would run as nobody, who cannot enter the folder.
        "user root;" if os.geteuid() == 0 else "",
        # Otherwise the old workers keep their WebSockets, and a reload would harm nobody.
        "worker_shutdown_timeout 1s;",
        "http { access_log off;",
        *(f"{each}_temp_path {each};" for each in _BUFFERS),
        more,
        documented("nginx", changes),
        "}",
    ]
    (folder / "nginx.conf").write_text("\n".join(lines))
    return ["-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]


class Nginx(BehindProxy):
    program = "nginx"

    def configure(self) -> list[str]:
        return configure(self.folder, self.port, f"http://{self.relay.gateway}")

    def reload(self) -> None:
        self.process.send_signal(signal.SIGHUP)


WORKLOAD = Nginx
