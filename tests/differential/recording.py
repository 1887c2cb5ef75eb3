"""What the corpus does on the last release. A release does not change, so the test need not run it again.

`python -m tests.differential.recording` records it. Run that after pinning a release or changing the corpus.
"""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from zlib import crc32

from lab.processes import stop_on_signals
from tests.differential.comparison import Observations
from tests.differential.corpus import observe_corpus
from tests.differential.observations import Observation
from tests.differential.programs import PROGRAMS, SEED, Program, generate
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.families import FAMILIES, generate_scenarios
from tests.support.release import LAST_RELEASE

PATH = Path(__file__).with_name("recording.txt")


def load_recording() -> Observations:
    """Raises LookupError if the recording is of another release or another corpus."""
    lines = dict(line.split(" ", 1) for line in PATH.read_text().splitlines())
    observations = {}
    for each in (*generate(SEED, PROGRAMS), *generate_scenarios(SEED)):
        if (line := lines.get(_key_of(each))) is None:
            raise LookupError(f"{each.name} is not recorded for {LAST_RELEASE}; run `python -m {__name__}`")
        outcome = Observation if isinstance(each, Program) else FAMILIES[each.family].outcome
        observations[each] = outcome(*json.loads(line))
    return observations


def _key_of(program: Program | Scenario) -> str:
    return f"{program.name}/{crc32(f'{LAST_RELEASE} {program}'.encode()):08x}"


def main() -> None:
    with stop_on_signals(), TemporaryDirectory() as directory:
        (observations,) = observe_corpus([LAST_RELEASE], Path(directory).resolve())
    PATH.write_text("".join(f"{_key_of(each)} {json.dumps(seen)}\n" for each, seen in observations.items()))


if __name__ == "__main__":
    main()
