"""Seals, and the export of a period that they prove. Pure.

A *seal* is a relay's signed list of what it has stored of one topic in one period. An *export* has
the period's messages with the seals of any number of relays. Each message proves its own origin,
so one honest signer is enough to expose an omission, and signers need not agree first.

Source: vectors/seals/FORMAT.md has the rules, and the formats, which stay readable.
"""
