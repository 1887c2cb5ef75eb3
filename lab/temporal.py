"""A private Temporal development server for benchmarks. `make temporal` installs it."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from lab.ports import LOOPBACK
from lab.processes import ProcessFailed
from lab.servers import Server

PROGRAM = Path(__file__).parents[1] / "build" / "temporal" / "bin" / "temporal"


def find_program() -> str:
    if not PROGRAM.exists():
        raise ProcessFailed("Temporal is not installed; `make temporal` installs it")
    return str(PROGRAM)


class TemporalServer(Server):
    """All of Temporal's services in one process, on a SQLite file that is synced at each commit."""

    name = "temporal"

    @property
    def url(self) -> str:
        return f"{LOOPBACK}:{self.port}"

    def stop(self) -> None:
        self.kill()  # a clean shutdown takes seconds, for data that is about to be deleted
        super().stop()

    def _command(self) -> Sequence[str]:
        return (
            *(
                find_program(),
                "server",
                "start-dev",
                "--headless",
                "--ip",
                LOOPBACK,
                "--port",
                str(self.port),
            ),
            *("--disable-config-file", "--disable-config-env"),
            *("--db-filename", str(self.directory / "temporal.db")),
            *("--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=FULL"),
            *("--dynamic-config-value", "frontend.enableServerVersionCheck=false"),
            *("--dynamic-config-value", "system.enableEagerWorkflowStart=true"),
        )

    def _env(self) -> Mapping[str, str]:
        return {"HOME": str(self.directory), "TEMPORAL_VERSION_CHECK_DISABLED": "1"}

    def _is_ready(self) -> bool:
        # The port opens before the services have started. The banner is printed afterwards.
        return "Metrics:" in (self.directory / "log").read_text(errors="replace")
