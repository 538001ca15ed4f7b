"""The decoder of rate proofs under atheris: `python tests/fuzz/fuzz_rateproof.py`."""

from coverage_guided import fuzz

if __name__ == "__main__":
    fuzz("rateproof")
