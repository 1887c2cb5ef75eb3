"""Run a command with slower fsyncs. Needs strace, which `make tracers` installs."""

from collections.abc import Sequence


def with_slow_syncs(command: Sequence[str], delay_ms: int) -> tuple[str, ...]:
    """Delay each sync of `command` and its children. Seccomp keeps other system calls untraced."""
    return (
        *("strace", "--follow-forks", "--seccomp-bpf", "--quiet=all", "--output=/dev/null"),
        *("--trace=fsync,fdatasync", f"--inject=fsync,fdatasync:delay_exit={delay_ms * 1000}"),
        *command,
    )
