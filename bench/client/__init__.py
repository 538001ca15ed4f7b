"""Applications on `Client` and `AsyncClient`, most of them beside JetStream."""
