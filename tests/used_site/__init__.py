"""The parts of tests/used_site/run, which its tutorial run and tests/bench/real-sizes also use."""
