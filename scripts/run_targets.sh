#!/bin/sh
# Runs make targets, even after one has failed. Then lists their first failed tests, outcomes and durations.
# Usage: run_targets.sh TARGET... [--lanes COUNT TARGET...]...
# The targets after --lanes run COUNT at a time, and the output of each appears when it has ended.
# A further --lanes first waits for all earlier targets.
set -u

# Prints the idle and the total ticks of all cores, where the system reports them.
ticks() {
  awk '/^cpu / {for (i = 2; i <= 9; i++) total += $i; printf "%.0f %.0f", $5 + $6, total}' /proc/stat 2>/dev/null
}

# row NAME OUTCOME START_SECONDS START_TICKS
row() {
  seconds=$(($(date +%s) - $3))
  idle=$(echo "$4 $(ticks)" | awk '$4 > $2 {printf "  %3d %% idle", 100 * ($3 - $1) / ($4 - $2)}')
  printf '%-24s %-7s %3d min %02d s%s\n' "$1" "$2" $((seconds / 60)) $((seconds % 60)) "$idle"
}

run() {
  echo "== make $1"
  started=$(date +%s)
  started_ticks=$(ticks)
  { "${MAKE:-make}" --no-print-directory --jobs=1 "$1" && touch "$scratch/$1.passed"; } | tee "$scratch/$1.out"
  if test -e "$scratch/$1.passed"; then outcome=passed; else outcome=FAILED; fi
  grep -E '^(FAILED|ERROR) tests/' "$scratch/$1.out" | head -n 5 | cut -c 1-400 >>"$scratch/failures"
  echo "== $(row "$1" "$outcome" "$started" "$started_ticks" | tee -a "$scratch/report")"
  test "$outcome" = passed
}

# xargs calls this script again for each target. Unlike a shell's background jobs, its children obey Ctrl-C.
if test "${1:-}" = --in-lane; then
  scratch=$2
  echo "== started $3"
  run "$3" >"$scratch/$3.log" 2>&1
  status=$?
  cat "$scratch/$3.log"
  exit "$status"
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
began=$(date +%s)
began_ticks=$(ticks)
status=0
while test $# -gt 0 && test "$1" != --lanes; do
  run "$1" || status=1
  shift
done
while test $# -gt 2; do
  lanes=$2
  shift 2
  targets=
  while test $# -gt 0 && test "$1" != --lanes; do
    targets="$targets $1"
    shift
  done
  echo "$targets" | xargs -n 1 -P "$lanes" sh "$0" --in-lane "$scratch" || status=1
done

echo
cat "$scratch/failures" "$scratch/report"
row total "" "$began" "$began_ticks"
exit "$status"
