"""Publish the rows of the table ``outbox``: ``python postgres_outbox.py postgresql:///shop``.

A row is deleted once the relays have stored it. So a killed run repeats one batch, with the same
ids, and a transaction that commits late is still found; a cursor on ``number`` would skip it.
Run it under a supervisor: it ends when the database or the relays stay away.
"""

import signal
import sys
import time

import psycopg

from luxrelay import Client

TOPIC = "/shop/1/orders"
SILENCE_S = 90
BATCH = "SELECT number, id::text, key, payload FROM outbox ORDER BY number LIMIT 1000"
LOCK = "SELECT pg_try_advisory_lock('outbox'::regclass::oid::bigint)"

with psycopg.connect(sys.argv[1], autocommit=True, client_encoding="utf8") as database:
    # One publisher at a time keeps each key in order, and the others wait here. The server ends
    # the session of one that is frozen or cut off, which frees the lock.
    database.execute(f"SET idle_session_timeout = '{SILENCE_S}s'")
    while database.execute(LOCK).fetchone() != (True,):
        time.sleep(1)  # a statement that waited for the lock would keep VACUUM from freeing rows
    time.sleep(1)  # records are ordered by time, and the last publisher's clock may be a bit ahead

    with Client(key="outbox.pem") as client:
        while True:
            # The system ends this process before it can lose the lock by silence. Otherwise one
            # that was frozen or cut off would publish its old rows after its successor's.
            if sys.platform != "win32":
                signal.alarm(SILENCE_S)
            rows = database.execute(BATCH).fetchall()
            if not rows:
                time.sleep(0.2)
                continue
            for _, change_id, key, payload in rows:
                client.send(TOPIC, payload or "", key=key, id=change_id, deleted=payload is None)
            client.flush()
            # Not a range, which could include a row that was committed meanwhile.
            numbers = [number for number, *_ in rows]
            database.execute("DELETE FROM outbox WHERE number = ANY(%s)", [numbers])
