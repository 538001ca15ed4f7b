"""Messages that clients have published here, until a peer confirms that it has them too."""
