"""The parts of the result backend: waiting, chords, tasks that tq ended, and background writes."""
