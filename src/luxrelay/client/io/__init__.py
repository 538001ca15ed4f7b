"""Connections to relays: dialling, proxies, HTTP, WebSockets, timeouts and tokens."""
