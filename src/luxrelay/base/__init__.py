"""What every part uses: files, parsing, settings, limits, the HTTP server and protobuf modules."""
