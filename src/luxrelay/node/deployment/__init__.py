"""The files and checks behind `luxrelay cluster`."""
