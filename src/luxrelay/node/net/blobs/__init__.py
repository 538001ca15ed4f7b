"""Blob requests between peers: the exchange, its wire formats, server and notifications."""
