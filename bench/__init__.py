"""The benchmarks, by subject. Run one from the root of the repository with ``python -m``."""
