"""The parts of the result backend: waiting, chords, cancellations and background writes."""
