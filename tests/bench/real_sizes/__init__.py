"""The rows of tests/bench/real-sizes."""
