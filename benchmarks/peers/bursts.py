"""Compare bursts, with no flags on either side. A full run updates docs/project/benchmarks.md."""

import argparse

from benchmarks.harness import ROOT, median
from benchmarks.pages import hardware, replace_generated, table
from benchmarks.peers.figures import describe_rounds, format_figure
from benchmarks.peers.options import parse_arguments
from benchmarks.peers.targets import RATIOS
from benchmarks.peers.trial import Trial, run_rounds

PAGE = ROOT / "docs/project/benchmarks.md"
BEGIN = "<!-- `python -m benchmarks.peers.bursts` writes everything from here to the next comment. -->"
BURSTS = {
    name: (ratio, ratio.baseline)
    for name, ratio in RATIOS.items()
    if ratio.trial.measure == "burst" and isinstance(ratio.baseline, Trial)
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.bursts", description=__doc__)
    arguments = parse_arguments(parser, list(BURSTS))
    pairs = [BURSTS[name] for name in arguments.names]
    results = run_rounds([side for ratio, peer in pairs for side in (ratio.trial, peer)], arguments.rounds)
    rows = []
    for ratio, peer in pairs:
        ours, theirs = results[ratio.trial], results[peer]
        lead = f"{median(theirs) / median(ours):.2f}"
        rows.append((ratio.title, format_figure(ours), f"{ratio.against} {format_figure(theirs)}", lead))
    conditions = f"Each figure is {describe_rounds(arguments.rounds)}. {hardware()}."
    header = ("burst", "tq, s", "peer, s", "tq's lead")
    print(text := f"{conditions}\n\n{table(header, rows, align='--:')}")
    if len(pairs) == len(BURSTS) and arguments.rounds > 1:
        PAGE.write_text(replace_generated(PAGE.read_text(), BEGIN, text))


if __name__ == "__main__":
    main()
