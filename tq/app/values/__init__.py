"""Converts arguments, results and saved values to bytes and back: types, encryption and offloading."""
