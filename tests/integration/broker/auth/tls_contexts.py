"""A broker's TLS context on a manual clock, and the log in which it reports."""

from io import StringIO

from tq.broker.auth.tls import TlsContext, TlsFiles
from tq.clock import ManualClock
from tq.telemetry import logs


def make_tls(files: TlsFiles, clock: ManualClock | None = None) -> TlsContext:
    return TlsContext(files, (clock or ManualClock()).monotonic_ms)


def logged(level: str = "warning") -> StringIO:
    out = StringIO()
    logs.configure(level, "json", out)
    return out
