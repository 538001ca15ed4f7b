"""The HTTP server below the gateway, the admin port and the monitoring pages."""
