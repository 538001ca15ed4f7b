"""Fee proofs, and the quotas that they draw on."""
