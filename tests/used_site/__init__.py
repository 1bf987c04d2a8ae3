"""The parts of tests/used-site, which its tutorial run and tests/bench/real-sizes also use."""
