"""The Spark sink ``luxrelay``, which signs rows and publishes them at a gateway."""
