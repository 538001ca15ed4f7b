"""Applications behind Caddy, which is reloaded every few seconds and then closes all WebSockets."""

import subprocess

from ..proxies import BehindProxy, documented
from ..relays import PATIENCE_S, StuckError

_CONFIG = ["--config", "Caddyfile"]


class Caddy(BehindProxy):
    program = "caddy"

    @property
    def _admin(self) -> str:
        return f"unix/{self.folder / 'admin'}"

    def configure(self) -> list[str]:
        options = ["{", f"admin {self._admin}", "auto_https off", "ocsp_stapling off", "}"]
        site = (
            f"https://127.0.0.1:{self.port} {{\nbind 127.0.0.1\ntls {self.certificate} {self.key}"
        )
        changes = {"relay.example.org {": site, "127.0.0.1:9643": self.relay.gateway}
        (self.folder / "Caddyfile").write_text(
            "\n".join([*options, documented("caddyfile", changes)])
        )
        return ["run", *_CONFIG]

    def reload(self) -> None:
        command = [self.path, "reload", *_CONFIG, "--force", "--address", self._admin]
        done = subprocess.run(
            command,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        if done.returncode:
            raise StuckError(f"the reload of Caddy has failed: {done.stderr[-600:]}")


WORKLOAD = Caddy
