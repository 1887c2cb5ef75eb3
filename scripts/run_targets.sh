#!/bin/sh
# Runs each make target in turn, even after one has failed. Then lists their outcomes and durations.
# Usage: run_targets.sh TARGET...
set -u

report=""
status=0

note() {
  line=$(printf '%-18s %-7s %3d min %02d s' "$1" "$2" $(($3 / 60)) $(($3 % 60)))
  report="$report$line
"
}

began=$(date +%s)
for target in "$@"; do
  echo "== make $target"
  started=$(date +%s)
  if "${MAKE:-make}" --no-print-directory --jobs=1 "$target"; then outcome=passed; else outcome=FAILED status=1; fi
  note "$target" "$outcome" $(($(date +%s) - started))
  echo "== $line"
done
note total "" $(($(date +%s) - began))

printf '\n%s' "$report"
exit "$status"
