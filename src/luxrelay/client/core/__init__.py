"""The client's decisions: relay choice, lanes, subscriptions, group members and requests.

The core does no I/O and knows no event loop. Its procedures are coroutines that await only what
they are given: a `ports.Runtime` for time, chance and tasks, a `ports.Relay` for each relay, and
the objects that keep files. `luxrelay/client/io` has the real ones; tests run the same code in
virtual time against relays in memory.
"""
