"""The messages that lost their slot to another content, kept beside the slots until they expire."""
