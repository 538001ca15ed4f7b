"""Random histories of the Spark source, on real stores and sync services, in virtual time.

    python -m tests.source_model --seeds 0-299      # one line for each history that fails
    python -m tests.source_model --seeds 17 --story

A seed determines a history. `history` draws it, `world` has its relays and senders, `spark` makes
Spark's calls, and `law` judges what the source returns. The model knows nothing of the source but
its rows, errors, status and the size of its offsets; `seams` gives it the clock and the network.
"""
