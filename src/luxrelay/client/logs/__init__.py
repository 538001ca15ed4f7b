"""The parts of `LogHandler`, in the order in which a record passes them.

    log call ─▶ records.py ─▶ writer.py ─▶ segment.py, in spool.py ─▶ shipper.py ─▶ relay

Every process writes files of its own into a shared folder, the *spool*. One process at a time has
the *turn*: it signs and sends the records of all, whether their writers live or not. So nothing
depends on how a process ends. `queue.py` runs the writer and the shipper of one handler in one
process, and `process.py` has what happens at a fork and at a normal exit. `stranded.py` finds the
spools that no process ships, and `migration.py` converts old ones.

A *slot* is a numbered series of files in the spool, which one process at a time appends to.
"""
