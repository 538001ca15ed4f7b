"""The policy exchange under atheris: `python tests/fuzz/fuzz_policy_exchange.py -runs=20000`."""

from coverage_guided import fuzz

if __name__ == "__main__":
    fuzz("policy_exchange")
