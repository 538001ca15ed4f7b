"""The archive's seals: it collects them, audits its days by them, and exports periods with them."""
