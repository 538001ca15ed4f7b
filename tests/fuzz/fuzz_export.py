"""The verifier of a period under atheris: `python tests/fuzz/fuzz_export.py -runs=20000`."""

from coverage_guided import fuzz

if __name__ == "__main__":
    fuzz("export")
