"""Files of keys, policies and finality statements: the only I/O of `luxrelay.bus`."""
