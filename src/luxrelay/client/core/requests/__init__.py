"""Request and reply over two topics."""
