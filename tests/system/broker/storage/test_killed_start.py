"""strace kills a broker's first start at each step in turn."""

import subprocess
import sys
from pathlib import Path

from tests.system.broker.storage.data_dirs import first_start


def test_start_that_was_killed_at_any_step_of_the_first_is_finished(tmp_path: Path) -> None:
    script = f"import sys; from {first_start.__module__} import first_start; first_start(sys.argv[1])"
    steps, is_killed = 0, True
    while is_killed:
        steps += 1
        path = tmp_path / str(steps)
        # Every important file, RocksDB's included, is committed by a rename.
        killing = f"--inject=rename:signal=KILL:when={steps}"
        command = ["strace", "--follow-forks", "--trace=rename", killing, "--output=/dev/null"]
        ended = subprocess.run([*command, sys.executable, "-c", script, str(path)], check=False)
        is_killed = ended.returncode == -9
        assert is_killed or not ended.returncode
        first_start(path)
    assert steps > 5, "store, journal and marker are several files each"
