"""The executors' part: fetching the planned messages, and turning them into rows."""
