"""The tables of the topics that keep the newest record of each key beside their log."""
